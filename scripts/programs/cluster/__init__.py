"""`scripts/cluster`, and what our own tests and benchmarks need beyond `kvp2p.testing`."""
