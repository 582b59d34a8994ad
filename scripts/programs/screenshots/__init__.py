"""Screenshots of the console. The tests of the console use its browser and its data, too."""
