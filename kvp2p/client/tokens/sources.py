"""Adds a token to each request of a client, and rotates tokens without failing a request.

A new token is a write like any other, so it takes time to reach each node. A *token source*
therefore holds its newest token, and the one before. If a node refuses the newest one, the request
is sent with the other. If that fails too, the request waits until the node can know the new token.
The sources here are a fixed token and a file. `sign_in.py` has a third.

Keeps true: a request is sent again only after a refusal, which proves that it was not applied
[I10]. A source needs no lock, because each change is one assignment.
"""

import logging
import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Final, Protocol, cast

from msgspec import Struct

from kvp2p.client.errors import RequestFailed, Unavailable, failure_of
from kvp2p.client.steps import ConnectionLost, Pause, Plan, SendRequest
from kvp2p.core.errors import ConfigError
from kvp2p.path_checks import exists, is_file
from kvp2p.schema.response import Headers, Response

ARRIVAL_S: Final = 10.0  # a node that lacks a write for longer reports a lag
LOOK_EVERY_S: Final = 1.0  # at a file, and whether a node knows the newest token now; guess
FILE_BYTES_MAX: Final = 64 * 1024  # more than any token or JWT
_PAUSE_S_MIN: Final = 0.05
_PRINTABLE: Final = re.compile("[!-~]*")
_WHOLE_TOKENS: Final = re.compile(r"({0})(?:\s+({0}))?".format("kv[a-z]{0,16}_[!-~]{43,}"))
# A new token in that file would seem to work, until the old one is revoked.
TOKEN_FILE_IGNORED: Final = "KVP2P_TOKEN_FILE is ignored, because KVP2P_TOKEN is set; unset one"
_LOG: Final = logging.getLogger("kvp2p.client")


class OpenRoutes(Protocol):
    """The nodes of a client, as far as a source needs them to sign in."""

    def ask_without_token(
        self, method: str, target: str, headers: Headers, body: bytes
    ) -> Plan[Response]: ...


class HeldToken(Struct, frozen=True):
    """A token. The times are unix seconds by the clock of this machine, or 0 if they are unknown.

    If nodes refuse the token after `replaceable_at`, its owner signs in again.
    """

    text: str
    issued_at: float = 0.0
    expires_at: float = 0.0
    replaceable_at: float = 0.0
    id: str = ""


class TokenSource:
    """One token that never changes, or none. The constructor raises ConfigError."""

    can_change: ClassVar[bool] = False

    def __init__(self, text: str = "") -> None:
        if not _PRINTABLE.fullmatch(text):
            raise ConfigError("the token has invalid characters, such as a space or a line break")
        self._held: tuple[HeldToken, ...] = (HeldToken(text),) if text else ()
        self._fallbacks: dict[str, tuple[HeldToken, float]] = {}  # by URL; in use until then
        self._reported: HeldToken | None = None  # as unknown at a node

    @property
    def is_empty(self) -> bool:
        return not (self._held or self.can_change)

    def current(
        self, nodes: OpenRoutes, refusal: Response | None = None
    ) -> Plan[Sequence[HeldToken]]:
        """Return the tokens to try, the newest first. Raises RequestFailed.

        With `refusal`, a node has refused all that the last call has returned.
        """
        del nodes, refusal
        yield from ()
        return self._held

    def send(self, nodes: OpenRoutes, step: SendRequest) -> Plan[Response | ConnectionLost]:
        """Send a request with a token.

        Raises RequestFailed if there is no token, and Unavailable if the node lags and knows none.
        """
        if not self.can_change:
            request = step.with_token(self._held[0].text) if self._held else step
            return cast("Response | ConnectionLost", (yield request))
        tokens = yield from self.current(nodes)
        refused: set[str] = set()
        began = time.monotonic()
        while True:
            token = self._first_for(step.url, [held for held in tokens if held.text not in refused])
            result: Response | ConnectionLost = yield step.with_token(token.text)
            if not (isinstance(result, Response) and _is_refusal(result, step)):
                if token is not tokens[0] and tokens[0].text in refused:
                    self._note_fallback(step.url, token, tokens[0])
                return result
            refused.add(token.text)
            if all(held.text in refused for held in tokens):
                tokens = yield from self.current(nodes, result)
            if all(held.text in refused for held in tokens):
                if result.lag_s:
                    lags = f"{step.url} does not know the token, and lags by {result.lag_s} s"
                    raise Unavailable("not_caught_up", lags, result.status)
                waited_s = time.monotonic() - began
                if max(waited_s, abs(time.time() - tokens[0].issued_at)) >= ARRIVAL_S:
                    return result
                yield Pause(min(max(waited_s, _PAUSE_S_MIN), LOOK_EVERY_S))
                refused.remove(tokens[0].text)

    def _first_for(self, url: str, tokens: Sequence[HeldToken]) -> HeldToken:
        """Prefer the old token for a moment, or each request to a lagging node would cost two."""
        token, until = self._fallbacks.get(url, (tokens[0], 0.0))
        return token if until and time.monotonic() < until and token in tokens else tokens[0]

    def _note_fallback(self, url: str, token: HeldToken, newest: HeldToken) -> None:
        self._fallbacks[url] = token, time.monotonic() + LOOK_EVERY_S
        if newest != self._reported and time.time() >= newest.issued_at + ARRIVAL_S:
            self._reported = newest
            _LOG.warning("%s does not know the new token, so the one before it is used", url)


def _is_refusal(response: Response, step: SendRequest) -> bool:
    if response.status != 401:
        return False
    failure = failure_of(response, step.url, is_write=step.is_write)
    return isinstance(failure, RequestFailed) and failure.code == "unauthorized"


class WatchedFile:
    """Notices that a file has changed, or that a link leads to another one, as in Kubernetes."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).absolute()  # the program may change its directory
        self._stamp: tuple[int, ...] = ()
        self._next_look = 0.0

    def changed_text(self, *, is_urgent: bool = False) -> tuple[str, float] | None:
        """Return the text of the file and the time of its change, if it is new. Raises OSError.

        Unless it is urgent, look only once in LOOK_EVERY_S.
        """
        if (now := time.monotonic()) < self._next_look and not is_urgent:
            return None
        self._next_look = now + LOOK_EVERY_S
        found = self.path.stat()
        stamp = found.st_ino, found.st_size, found.st_mtime_ns
        # Two writes within one tick of the file system's clock may have the same stamp.
        if stamp == self._stamp and not is_urgent:
            return None
        text, self._stamp = text_of(self.path), stamp
        return text, found.st_mtime


def text_of(path: Path) -> str:
    """Return the text of a small file, without white space around it. Raises OSError."""
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX).decode("ascii", "replace").strip()


class TokenFile(TokenSource):
    """The token in a file. A second line may have the one before it, for nodes that lag.

    A file that is missing or has anything else changes nothing.
    """

    can_change = True

    def __init__(self, path: str | os.PathLike[str]) -> None:
        super().__init__()
        self._file = WatchedFile(path)
        try:
            if exists(self._file.path) and not is_file(self._file.path):
                raise ConfigError(f"the token file {path} is not a regular file")
            self._read(is_urgent=True)
        except OSError as error:
            raise ConfigError(f"cannot read the token file {path}: {error.strerror}") from error
        if not self._held:
            raise ConfigError(f"the token file {path} must contain one token or two, and no more")

    def current(
        self, nodes: OpenRoutes, refusal: Response | None = None
    ) -> Plan[Sequence[HeldToken]]:
        with suppress(OSError):
            self._read(is_urgent=refusal is not None)
        return super().current(nodes)

    def _read(self, *, is_urgent: bool) -> None:
        if changed := self._file.changed_text(is_urgent=is_urgent):
            text, changed_at = changed
            if whole := _WHOLE_TOKENS.fullmatch(text):
                before = [HeldToken(whole[2])] if whole[2] else self._held
                others = [held for held in before if held.text != whole[1]]
                self._held = (HeldToken(whole[1], issued_at=changed_at), *others[:1])
