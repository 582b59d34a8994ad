"""The faults of a chaos run. `fault_plan.py` draws them, and `fault_injection.py` makes them."""
