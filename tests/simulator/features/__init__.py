"""What a seed may add to the members, such as edges or an archive. See `feature.py`."""
