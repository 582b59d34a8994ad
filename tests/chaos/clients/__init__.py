"""The clients of a chaos run. They use real nodes over HTTP, and record or check each answer."""
