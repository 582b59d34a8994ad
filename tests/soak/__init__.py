"""`scripts/soak`: runs a cluster under steady load, and finds out what grows."""
