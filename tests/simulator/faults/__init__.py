"""The faults of a simulated cluster: of disks, links, processes and so on. `nemesis.py` starts and
ends them.
"""
