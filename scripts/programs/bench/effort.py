"""Says how long and how often each figure is measured, and shows progress on stderr."""

import sys
import time
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class Effort:
    """How long and how often each figure is measured.

    Each repetition of a figure runs for `seconds`, or processes an amount of data that the figure
    chooses with `pick`.
    """

    seconds: float = 3.0
    repetitions: int = 5
    is_quick: bool = False
    began: float = field(default_factory=time.monotonic)

    def pick(self, quick: int, whole: int) -> int:
        """Return the amount `quick` for a first look, or `whole` for figures that are published."""
        return quick if self.is_quick else whole

    def show(self, text: str) -> None:
        """Print progress to stderr: stdout is for the figures."""
        print(f"[{time.monotonic() - self.began:5.1f} s] {text}", file=sys.stderr, flush=True)
