"""`scripts/simulate`: runs the simulator of `scripts/simulator` from the command line."""
