"""The simulator: whole clusters of real replica machines in one process, on virtual time.

See DESIGN.md.
"""
