"""Signing in at real issuers."""
