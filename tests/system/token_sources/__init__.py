"""`kvp2p login`, JWT files and token files, at a real member and an edge."""
