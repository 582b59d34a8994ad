"""Real nodes with a real S3 server.

This folder is a package, so that pytest stops the shared server after its last test.
"""
