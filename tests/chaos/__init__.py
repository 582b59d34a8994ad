"""`scripts/chaos`: breaks a cluster of real processes while clients use it.

`chaos_run.py` starts the cluster, its `clients/` and its `faults/`. `journal.py` records what the
clients saw, and the checkers of `tests/simulator/checkers/` judge it.
"""
