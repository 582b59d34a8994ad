"""Applications that are built on the client: sync and run, rollouts, Workers, and bulk changes."""
