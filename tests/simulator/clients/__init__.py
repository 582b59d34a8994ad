"""The simulated clients of the members, and the administrator. `workload.py` has the sessions."""
