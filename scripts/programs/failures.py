"""The error with which a program in `scripts/` fails. Its text says why."""

from kvp2p.testing.state_file import LocalClusterError

# One class, so that a program reports a failure of its cluster as it reports its own.
CannotError = LocalClusterError
