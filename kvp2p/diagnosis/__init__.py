"""The state of a cluster in words. `kvp2p status` and the console both show it."""
