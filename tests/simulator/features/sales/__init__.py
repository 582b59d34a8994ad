"""Callers that name their writes with idempotency keys, and the check of their totals."""
