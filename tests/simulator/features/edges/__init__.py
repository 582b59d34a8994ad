"""Edges in the simulator: real edge machines and publishers beside a simulated cluster."""
