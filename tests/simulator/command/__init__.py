"""`scripts/simulate`: runs the simulator of `tests/simulator` from the command line."""
