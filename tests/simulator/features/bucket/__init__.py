"""Runs with values in a bucket: housekeeping, writers of objects, and their checks."""
