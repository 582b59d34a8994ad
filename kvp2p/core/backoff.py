"""Exponential back-off: each wait after a failure is twice the one before, up to a limit.

So a short fault costs little time, and a long one causes few attempts. A caller adds jitter where
many nodes may fail at the same moment. The unit of time is the caller's.
"""


def next_wait[T: (int, float)](previous: T, *, first: T, longest: T) -> T:
    """Return the wait that follows `previous`, which is 0 before the first failure."""
    return min(2 * previous or first, longest)


def nth_wait[T: (int, float)](failures: int, *, first: T, longest: T) -> T:
    """Return the wait after a failure that `failures` others have preceded."""
    wait = min(first, longest)
    for _ in range(failures):
        if wait == longest:
            break
        wait = next_wait(wait, first=first, longest=longest)
    return wait
