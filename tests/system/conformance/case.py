"""The type of the cases in `binding_cases.py`, `sdk_cases.py` and `wrangler_cases.py`.

Keeps true: each case is a test and also a row of the documentation, so the documentation shows what
a real client gets.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One behaviour of a client.

    `does` is code in the client's language. It must return `gives` (as JSON), or fail with the
    message `throws`.

    `cloudflare` and `kvp2p` are texts for the documentation. `cloudflare` describes the result at
    Cloudflare. Without it, the documentation shows `throws`. `kvp2p` describes the result with
    kvp2p, if that differs.

    `objects` are keys whose values must be in the bucket afterwards, if their namespace uses it.
    """

    name: str
    behaviour: str
    does: str
    gives: object = None
    throws: str = ""
    cloudflare: str = ""
    kvp2p: str = ""
    objects: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        assert self.cloudflare or self.throws, f"{self.name} has neither `cloudflare` nor `throws`"

    @property
    def expected(self) -> dict[str, object]:
        """What the client must report after running the case."""
        return {"throws": self.throws} if self.throws else {"gives": self.gives}

    @property
    def shown(self) -> str:
        """The text that describes the result at Cloudflare in the documentation."""
        return self.cloudflare or f"`{self.throws}`"


Groups = dict[str, tuple[Case, ...]]
