"""The parts of the figure `outbox`."""
