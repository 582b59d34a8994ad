"""Real nodes with a real S3 server."""
