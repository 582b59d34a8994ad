"""Scenarios: sequences of faults that would hardly ever happen by chance."""
