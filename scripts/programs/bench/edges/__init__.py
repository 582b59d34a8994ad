"""The parts of the figure `edges`. Each has a `METHOD` and `measure_rows(effort)`."""
