"""Runs with backups: which rows a copy of a store must have, and how long it can be restored."""
