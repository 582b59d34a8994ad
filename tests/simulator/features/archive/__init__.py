"""Runs with an archive: a bucket with faults, an archiver at each member, and restores."""
