"""Asks the issuers of trust rules for their keys, and redeems the codes of people.

Decides: when a member asks an issuer, and for how long it uses the answer.
Keeps true:
* Each request goes to an address that a rule or its issuer names.
* No key is used for longer than ISSUER_KEYS_SECONDS_MAX after the issuer has listed it.
* Callers need no token, so they can cause only one discovery in _PAUSE_S for each issuer [I9]. Only
  a few of them wait long for one issuer, so one that hangs delays no other. Codes have slots of
  their own, of which one address may have half.
* A code goes only to the issuer that it came from, if issuers name themselves (RFC 9207, 2022).
In and out: the methods raise RequestError `issuer_unavailable`, `sign_in_refused` and `overloaded`.
Source: OpenID Connect Discovery 1.0 (2014), section 4; Core 1.0, sections 3.1.3 and 5.3.
"""

import base64
import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any, Final, NamedTuple
from urllib.parse import quote_plus, urlencode
from weakref import WeakValueDictionary

import structlog
import trio

from kvp2p.core.data.trust import TrustRule
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import ISSUER_KEYS_SECONDS_MAX, TRUST_RULES_MAX
from kvp2p.http.api.sign_in.issuer_requests import (
    FAILURES,
    ask_issuer,
    is_https,
    reason_of,
    text_in,
)
from kvp2p.http.api.sign_in.jwt_check import Claims
from kvp2p.http.api.sign_in.key_sets import KeySet, key_set_in, quoted
from kvp2p.http.api.sign_in.waiting_line import WaitingLine
from kvp2p.net.tls.contexts import verifying_context
from kvp2p.runtime.tokens.fair_shares import Holder

_LOG = structlog.get_logger("kvp2p.api")

_PAUSE_S: Final = 5.0  # between two discoveries. A new key may be refused for this long; guess
_TIMEOUT_S: Final = 8.0  # a dead first name server takes 5 s
_WAITING_MAX: Final = 8  # callers that wait for the discovery of an issuer that hangs; guess
_CODES_MAX: Final = 16  # that are on their way to one issuer; guess
_REFUSALS: Final = (400, 401, 403)  # of a code. OAuth has the first two, and Auth0 uses the third
_JWT: Final = re.compile(r"[\w-]+(\.[\w-]*){2,4}", re.ASCII)


class Configuration(NamedTuple):
    """The part of an issuer's discovery document that the code flow needs."""

    authorization_endpoint: str
    token_endpoint: str
    userinfo_endpoint: str
    takes_basic: bool  # whether the secret of a client goes into the header, and not the form
    names_itself: bool  # whether each code comes with the field `iss`


def _configuration_in(document: Mapping[str, Any]) -> Configuration:
    methods = document.get("token_endpoint_auth_methods_supported")
    lacks_basic = isinstance(methods, list) and methods and "client_secret_basic" not in methods
    names_itself = document.get("authorization_response_iss_parameter_supported")
    return Configuration(
        authorization_endpoint=text_in(document, "authorization_endpoint"),
        token_endpoint=text_in(document, "token_endpoint"),
        userinfo_endpoint=text_in(document, "userinfo_endpoint"),
        takes_basic=not lacks_basic,
        names_itself=names_itself in (True, "true"),
    )


class _Discovery(NamedTuple):
    configuration: Configuration
    keys: KeySet
    began_at: float


class Issuers:
    """The issuers that this process has asked."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], Issuer] = {}

    def of(self, rule: TrustRule) -> Issuer:
        """Return the issuer of a rule. Rules with the same issuer and certificates share one."""
        name = rule.issuer, rule.issuer_ca
        if name not in self._known:
            if len(self._known) > TRUST_RULES_MAX:  # some are of rules that were removed
                self._known.clear()
            self._known[name] = Issuer(*name)
        return self._known[name]


class Issuer:
    """One issuer, with its cached keys and endpoints. Times are from the clock of trio."""

    def __init__(self, url: str, certificates: str) -> None:
        self._url = url
        self._tls = verifying_context(cadata=certificates or None)
        self._discovery: _Discovery | None = None
        self._discovering = trio.Lock()
        self._tried_at = -math.inf
        self._problem = ""  # of the last discovery
        self._discovery_line = WaitingLine(self._unavailable)
        self._discovery_slots = trio.Semaphore(_WAITING_MAX)
        self._code_line = WaitingLine(self._overloaded)
        self._code_slots = trio.Semaphore(_CODES_MAX)
        self._code_slots_by_caller = WeakValueDictionary[Holder, trio.Semaphore]()

    async def keys(self, suffices: Callable[[KeySet], bool], *, skips_pause: bool) -> KeySet:
        """Return the issuer's keys. Ask it again unless the known ones suffice.

        `skips_pause` is for a JWT that the issuer itself has sent. A person cannot retry a code.
        """
        known = self._usable()
        is_new = known is not None and not suffices(known.keys)
        pause_s = 0 if is_new and skips_pause else _PAUSE_S
        discovery = await self._current(is_urgent=is_new, pause_s=pause_s)
        if self._problem and not suffices(discovery.keys):
            raise RequestError("issuer_unavailable", self._problem)
        return discovery.keys

    async def configuration(self) -> Configuration:
        """Return the endpoints of an issuer that serves browsers."""
        found = (await self._current()).configuration
        for name in ("authorization_endpoint", "token_endpoint"):
            if not is_https(url := getattr(found, name)):
                value = quoted(url) if url else "missing"
                raise self._unavailable(f"its {name} is {value}; a browser needs an HTTPS address")
        return found

    def _usable(self, age_s_max: float = ISSUER_KEYS_SECONDS_MAX) -> _Discovery | None:
        known = self._discovery
        return known if known and trio.current_time() - known.began_at < age_s_max else None

    async def _current(self, *, is_urgent: bool = False, pause_s: float = _PAUSE_S) -> _Discovery:
        # Refresh the keys at half their life, so that sign-ins survive a short outage.
        is_due = self._usable(ISSUER_KEYS_SECONDS_MAX / 2) is None
        if is_urgent or self._usable() is None or (is_due and not self._discovering.locked()):
            came_at = trio.current_time()
            async with self._discovery_line.slot(self._discovery_slots), self._discovering:
                # A discovery that began after the caller came is as good as its own.
                is_served = self._discovery is not None and self._discovery.began_at > came_at
                if not is_served and trio.current_time() >= self._tried_at + pause_s:
                    await self._discover()
        if known := self._usable():
            return known
        raise RequestError("issuer_unavailable", self._problem)

    async def _discover(self) -> None:
        began_at = self._tried_at = trio.current_time()
        self._problem = f"the last request to {self._url} was interrupted"
        try:
            with self._asking(self._discovery_line):
                url = f"{self._url.rstrip('/')}/.well-known/openid-configuration"
                found = (await ask_issuer(self._tls, url)).require_success().document()
                if found.get("issuer") != self._url:
                    name = quoted(found.get("issuer"))
                    raise ValueError(f"it calls itself {name}; a rule needs exactly that issuer")
                if not is_https(url := text_in(found, "jwks_uri")):
                    value = quoted(found.get("jwks_uri"))
                    raise ValueError(f"its jwks_uri is {value}, which is not an HTTPS address")
                answer = (await ask_issuer(self._tls, url)).require_success()
                keys = key_set_in(answer.text, self._url)
        except RequestError as error:
            self._problem = error.message
            _LOG.warning("issuer_unavailable", reason=error.message)
        else:
            self._discovery = _Discovery(_configuration_in(found), keys, began_at)
            self._problem = ""
        self._tried_at = trio.current_time()

    def slot_for_code(self, caller: Holder) -> AbstractAsyncContextManager[None]:
        """Wait until a caller may use `redeem` and `user_info`."""
        own = self._code_slots_by_caller.setdefault(caller, trio.Semaphore(_CODES_MAX // 2))
        return self._code_line.slot(own, self._code_slots)

    async def redeem(self, rule: TrustRule, fields: Mapping[str, str]) -> tuple[str, str]:
        """Exchange the code in a caller's form for an ID token and an access token."""
        found = await self.configuration()
        form = {**fields, "grant_type": "authorization_code"}
        named = form.pop("iss")
        if named != self._url and (named or found.names_itself):
            why = f"it comes from {named[:80]!r}" if named else "the field iss is missing"
            message = f"the code is refused, because {why}; the rule's issuer is {self._url}"
            raise RequestError("sign_in_refused", message)
        headers = {}
        if rule.client_secret and found.takes_basic:  # Okta refuses client_id beside the header
            pair = f"{quote_plus(rule.client_id)}:{quote_plus(rule.client_secret)}"
            headers["Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
        else:
            form["client_id"] = rule.client_id
            form |= {"client_secret": rule.client_secret} if rule.client_secret else {}
        with self._asking(self._code_line):
            answer = await ask_issuer(self._tls, found.token_endpoint, headers, urlencode(form))
            tokens = {} if answer.status in _REFUSALS else answer.require_success().document()
        if not (id_token := text_in(tokens, "id_token")):
            why = answer.reason() or f"status {answer.status}, and no id_token"
            raise RequestError("sign_in_refused", f"the issuer refuses the code: {why!r}")
        return id_token, text_in(tokens, "access_token")

    async def user_info(self, access_token: str) -> Claims | str | None:
        """Return more claims of a person, or a JWT with them. None: the issuer has no UserInfo."""
        url = (await self.configuration()).userinfo_endpoint
        if not url:
            return None
        if not re.fullmatch(r"[!-~]+", access_token):  # the error for the header would repeat it
            raise self._unavailable("its access_token is missing or invalid")
        with self._asking(self._code_line):
            answer = await ask_issuer(self._tls, url, {"Authorization": f"Bearer {access_token}"})
            text = answer.require_success().text.strip()
            return text if _JWT.fullmatch(text) else answer.document()

    @contextmanager
    def _asking(self, line: WaitingLine) -> Iterator[None]:
        """Limit the time of some requests, and turn their failures into RequestError."""
        try:
            with trio.fail_after(_TIMEOUT_S):
                yield
        except trio.TooSlowError as error:
            line.note_timeout()
            raise self._unavailable(f"no answer within {_TIMEOUT_S:.0f} s") from error
        except FAILURES as error:
            line.note_answer()
            raise self._unavailable(reason_of(error)[:700]) from error
        line.note_answer()

    def _unavailable(self, why: str) -> RequestError:
        return RequestError("issuer_unavailable", f"this member cannot use {self._url}: {why}")

    def _overloaded(self, why: str) -> RequestError:
        message = f"this member cannot send the code to {self._url} now: {why}"
        return RequestError("overloaded", message, _CODES_MAX)
