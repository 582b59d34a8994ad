"""Tests with Cloudflare's clients, which share one cluster.

This folder is a package, so that pytest can stop the cluster after the last test of the folder.
"""
