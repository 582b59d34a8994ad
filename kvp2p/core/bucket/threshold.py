"""The threshold of a namespace: which of its values belong in the bucket.

Decides: where a value is stored. New writes and the move of a namespace (`moves.py`) use this rule.
"""


def belongs_in_bucket(value_bytes: int, threshold_bytes: int) -> bool:
    """Return whether a value exceeds its namespace's threshold. With 0, all values are local."""
    return 0 < threshold_bytes < value_bytes
