"""`scripts/guard`: compares the cost of requests with a committed baseline."""
