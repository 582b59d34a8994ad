"""The error with which a program in `scripts/` fails. Its text says why."""

from kvp2p.testing.state_file import LocalClusterError

# One class, so that a program reports a failure of its cluster as it reports its own.
CannotError = LocalClusterError


def first_error(error: BaseException) -> BaseException:
    """Return the first exception in nested groups."""
    return first_error(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
