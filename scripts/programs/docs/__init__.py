"""Builds a site from the documents: `scripts/docs`."""
