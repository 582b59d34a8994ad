"""Runs with values in a bucket: a keeper at each member, writers of objects, and their checks."""
