"""Copies of stores in a run: backups, their true content, and the times promised for them."""
