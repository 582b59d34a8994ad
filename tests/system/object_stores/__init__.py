"""Real nodes with Azurite, Garage and MinIO."""
