"""The simulator: whole clusters of real member machines in one process, on virtual time.

See DESIGN.md.
"""
