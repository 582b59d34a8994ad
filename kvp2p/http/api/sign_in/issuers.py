"""Asks the issuers of trust rules for their keys, and redeems the codes of people.

Decides: when a member asks an issuer, and for how long it uses the answer.
Keeps true:
* Each request uses HTTPS, to an address that a rule or its issuer names, without redirects.
* No key is used for longer than ISSUER_KEYS_SECONDS_MAX after the issuer has listed it.
* I9. Callers need no token, so they can cause only one discovery in _PAUSE_S for each issuer. Only
  a few of them wait for one issuer, so one that hangs delays no other. Codes have places of their
  own, of which one address may have half.
* A code goes only to the issuer that it came from, if issuers name themselves (RFC 9207, 2022).
In and out: the methods raise RequestError `issuer_unavailable` and `sign_in_refused`.
Source: OpenID Connect Discovery 1.0 (2014), section 4; Core 1.0, sections 3.1.3 and 5.3.
"""

import base64
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from typing import Final, NamedTuple
from urllib.parse import quote_plus, urlencode, urlsplit

import httpcore2
import jwt
import msgspec
import structlog
import trio

from kvp2p.core.data.trust import TrustRule
from kvp2p.core.errors import LinkClosed, RequestError
from kvp2p.core.limits import ISSUER_KEYS_SECONDS_MAX, TRUST_RULES_MAX
from kvp2p.http.api.sign_in.jwt_check import Claims, keys_with_id, parse_key_set
from kvp2p.net.edges.proxy import proxy_for
from kvp2p.net.tls.contexts import verifying_context
from kvp2p.runtime.tokens.fair_shares import Holder, Shares
from kvp2p.version import __version__

_LOG = structlog.get_logger("kvp2p.api")

_PAUSE_S: Final = 5.0  # between two discoveries. A new key may be refused for this long; guess
_TIMEOUT_S: Final = 8.0  # a dead first name server takes 5 s
_WAITING_MAX: Final = 8  # callers that wait for one issuer; guess
_CODES_MAX: Final = 16  # that are on their way to one issuer; guess
_BODY_BYTES_MAX: Final = 256 * 1024  # guess
_FAILURES: Final = (
    httpcore2.NetworkError,
    httpcore2.ProtocolError,
    httpcore2.ProxyError,
    LinkClosed,  # an invalid HTTPS_PROXY
    OSError,
    ValueError,
    TypeError,
    RecursionError,
)


class Configuration(msgspec.Struct):
    """The part of an issuer's discovery document that a member needs."""

    issuer: str
    jwks_uri: str
    authorization_endpoint: str = ""
    token_endpoint: str = ""
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    authorization_response_iss_parameter_supported: bool = False


class RedeemedCode(msgspec.Struct):
    """The answer of an issuer's token endpoint."""

    id_token: str = ""
    access_token: str = ""
    error: str = ""
    error_description: str = ""


class _Discovery(NamedTuple):
    configuration: Configuration
    keys: Sequence[jwt.PyJWK]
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
        self._waiting = 0
        self._codes = Shares()

    async def keys(self, key_id: str | None, *, skips_pause: bool = False) -> Sequence[jwt.PyJWK]:
        """Return the issuer's keys. Ask it again if it may have added the one with this id.

        `skips_pause` is for an id that the issuer itself has sent. A person cannot retry a code.
        """
        known = self._usable()
        is_new = known is not None and not keys_with_id(known.keys, key_id)
        pause_s = 0 if is_new and skips_pause else _PAUSE_S
        discovery = await self._current(is_urgent=is_new, pause_s=pause_s)
        if self._problem and not keys_with_id(discovery.keys, key_id):
            raise RequestError("issuer_unavailable", self._problem)
        return discovery.keys

    async def configuration(self) -> Configuration:
        """Return the endpoints of an issuer that serves browsers."""
        found = (await self._current()).configuration
        if not (_is_https(found.authorization_endpoint) and _is_https(found.token_endpoint)):
            raise self._unavailable("it names no HTTPS endpoints for authorization and tokens")
        return found

    def _usable(self, age_s_max: float = ISSUER_KEYS_SECONDS_MAX) -> _Discovery | None:
        known = self._discovery
        return known if known and trio.current_time() - known.began_at < age_s_max else None

    async def _current(self, *, is_urgent: bool = False, pause_s: float = _PAUSE_S) -> _Discovery:
        # Refresh the keys at half their life, so that sign-ins survive a short outage.
        is_due = self._usable(ISSUER_KEYS_SECONDS_MAX / 2) is None
        if is_urgent or self._usable() is None or (is_due and not self._discovering.locked()):
            with self._place():
                async with self._discovering:
                    if trio.current_time() >= self._tried_at + pause_s:
                        await self._discover()
        if known := self._usable():
            return known
        raise RequestError("issuer_unavailable", self._problem)

    async def _discover(self) -> None:
        began_at = self._tried_at = trio.current_time()
        self._problem = f"the last request to {self._url} was interrupted"
        try:
            with self._asking():
                url = f"{self._url.rstrip('/')}/.well-known/openid-configuration"
                found = msgspec.json.decode(await self._get(url), type=Configuration)
                if found.issuer != self._url:
                    raise ValueError(f"it calls itself {found.issuer[:200]!r}")
                keys = parse_key_set((await self._get(found.jwks_uri)).decode())
        except RequestError as error:
            self._problem = error.message
            _LOG.warning("issuer_unavailable", reason=error.message)
        else:
            self._discovery, self._problem = _Discovery(found, keys, began_at), ""
        self._tried_at = trio.current_time()

    @contextmanager
    def place_for_code(self, caller: Holder) -> Iterator[None]:
        """Count a caller during `redeem` and `user_info`. Raises RequestError `overloaded`."""
        self._codes.require(caller, _CODES_MAX, "open requests to this issuer")
        self._codes.add(caller)
        try:
            yield
        finally:
            self._codes.release(caller)

    async def redeem(self, rule: TrustRule, fields: Mapping[str, str]) -> RedeemedCode:
        """Exchange a code for an ID token. `fields` comes from the caller's form."""
        found = await self.configuration()
        form = {**fields, "grant_type": "authorization_code", "client_id": rule.client_id}
        named = form.pop("iss")
        if named != self._url and (named or found.authorization_response_iss_parameter_supported):
            why = f"it comes from {named[:80]!r}" if named else "the field iss is missing"
            message = f"the code is refused, because {why}; the rule's issuer is {self._url}"
            raise RequestError("sign_in_refused", message)
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        if "client_secret_basic" not in found.token_endpoint_auth_methods_supported:
            form |= {"client_secret": rule.client_secret} if rule.client_secret else {}
        elif rule.client_secret:
            pair = f"{quote_plus(rule.client_id)}:{quote_plus(rule.client_secret)}"
            headers["Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
        with self._asking():
            body = urlencode(form).encode()
            status, answer = await self._send("POST", found.token_endpoint, headers, body)
            if status not in {200, 400, 401}:
                raise ValueError(f"its token endpoint answers {status}")
            redeemed = msgspec.json.decode(answer, type=RedeemedCode)
        if status != 200 or not redeemed.id_token:
            why = f"{redeemed.error} {redeemed.error_description}".strip() or "no ID token"
            raise RequestError("sign_in_refused", f"the issuer refuses the code: {why[:200]!r}")
        return redeemed

    async def user_info(self, access_token: str) -> Claims:
        """Return the claims that the issuer has left out of an ID token, if it offers them."""
        url = (await self.configuration()).userinfo_endpoint
        if not (url and access_token):
            return {}
        with self._asking():
            answer = await self._get(url, {"Authorization": f"Bearer {access_token}"})
            return msgspec.json.decode(answer, type=Claims)

    @contextmanager
    def _place(self) -> Iterator[None]:
        if self._waiting >= _WAITING_MAX:
            raise self._unavailable(f"{_WAITING_MAX} callers wait for it already")
        self._waiting += 1
        try:
            yield
        finally:
            self._waiting -= 1

    @contextmanager
    def _asking(self) -> Iterator[None]:
        """Limit the time of some requests, and turn their failures into RequestError."""
        try:
            with trio.fail_after(_TIMEOUT_S):
                yield
        except trio.TooSlowError as error:
            raise self._unavailable(f"no answer within {_TIMEOUT_S:.0f} s") from error
        except _FAILURES as error:
            raise self._unavailable(_reason_of(error)[:300]) from error

    def _unavailable(self, why: str) -> RequestError:
        return RequestError("issuer_unavailable", f"this member cannot use {self._url}: {why}")

    async def _get(self, url: str, headers: Mapping[str, str] | None = None) -> bytes:
        status, body = await self._send("GET", url, headers or {})
        if status != 200:
            remark = ", and redirects are not followed" if status // 100 == 3 else ""
            raise ValueError(f"{url[:200]} answers {status}{remark}")
        return body

    async def _send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None = None
    ) -> tuple[int, bytes]:
        if not _is_https(url):
            raise ValueError(f"it names {url[:200]!r}, which is not an HTTPS address")
        lines = {**headers, "Accept": "application/json", "User-Agent": f"kvp2p/{__version__}"}
        answer = b""
        async with (
            httpcore2.AsyncConnectionPool(self._tls, _proxy_to(url)) as pool,
            pool.stream(method, url, headers=[*lines.items()], content=body) as response,
            aclosing(response.aiter_stream()) as parts,
        ):
            async for part in parts:
                answer += part
                if len(answer) > _BODY_BYTES_MAX:
                    raise ValueError(f"the answer of {url[:200]} has over {_BODY_BYTES_MAX} bytes")
        return response.status, answer


def _reason_of(error: BaseException) -> str:
    """Return the message of an error, or else of its cause. TLS errors are wrapped twice."""
    cause = error.__cause__ or error.__context__
    return str(error) or (type(error).__name__ if cause is None else _reason_of(cause))


def _is_https(url: str) -> bool:
    return url.startswith("https://")


def _proxy_to(url: str) -> httpcore2.Proxy | None:
    parts = urlsplit(url)
    proxy = proxy_for(parts.hostname or "", parts.port or 443)
    if proxy is None:
        return None
    user, _, password = proxy.credentials.partition(b":")
    address = httpcore2.URL(scheme="http", host=proxy.host, port=proxy.port, target="/")
    return httpcore2.Proxy(address, (user, password) if proxy.credentials else None)
