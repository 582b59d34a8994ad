"""`scripts/fuzz`: feeds parts of kvp2p random and hostile input."""
