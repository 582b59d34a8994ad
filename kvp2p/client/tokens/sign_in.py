"""The token source of a caller who signs in, and the order in which a client looks for a source.

Decides: with a JWT file, the first request after half of the token's life renews it. A failed
renewal is repeated with growing pauses, and the old token is used meanwhile. A token that a current
node refuses is replaced early. A caller without a token waits while all members are overloaded,
because pods and people come in crowds.
Keeps true: one thread or task renews at a time, and the others wait only if they have no token. A
token from a file is sent only after a node has named the cluster that has issued it.
Source: OAuth 2.0 Token Exchange (RFC 8693, 2020).
"""

import logging
import os
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from kvp2p.client.errors import RequestFailed
from kvp2p.client.failover import fork_safe_lock
from kvp2p.client.steps import Pause, Plan
from kvp2p.client.tokens.logins import (
    Login,
    digest_of,
    login_path,
    parse_login,
    save_login,
    stored_login,
)
from kvp2p.client.tokens.sources import (
    ARRIVAL_S,
    TOKEN_FILE_IGNORED,
    HeldToken,
    OpenRoutes,
    TokenFile,
    TokenSource,
    WatchedFile,
    text_of,
)
from kvp2p.core.errors import ConfigError
from kvp2p.path_checks import exists
from kvp2p.schema.admin_documents import Health, SignedIn, SignInTerms
from kvp2p.schema.response import Headers, Response

VARIABLES: Final = ("KVP2P_TOKEN", "KVP2P_TOKEN_FILE", "KVP2P_JWT_FILE")  # the first one counts

# Guesses.
RETRY_S_MIN: Final = 0.5
RETRY_S_MAX: Final = 60.0
_RETRY_WITHOUT_TOKEN_S_MAX: Final = 5.0
_RENEWAL_S_MAX: Final = 60.0  # then another caller takes over: the first may have been abandoned
_OVERLOAD_S_MAX: Final = 45.0  # below _RENEWAL_S_MAX
_OVERLOAD_PAUSE_S_MAX: Final = 4.0  # shorter ones cost a member more than the sign-ins
_POLL_S: Final = 0.02
# An edge without any namespace of a token never knows it. Each exchange counts for a limit.
_REPLACEMENTS_PER_LIFE_MAX: Final = 10

_FORM: Final[Headers] = ((b"Content-Type", b"application/x-www-form-urlencoded"),)
_LOG: Final = logging.getLogger("kvp2p.client")
_lock: Final = fork_safe_lock()  # guards the choice of the caller that renews


def default_source(urls: Sequence[str], *, is_command: bool = False) -> TokenSource:
    """Return the source that the environment names, or else the stored login. Raises ConfigError.

    A command shares the tokens for KVP2P_JWT_FILE with later commands, if it can write a file.
    """
    token, token_file, jwt_file = (os.environ.get(name, "") for name in VARIABLES)
    if token:
        if token_file:
            _LOG.warning(TOKEN_FILE_IGNORED)
        return TokenSource(token)
    if token_file:
        return TokenFile(token_file)
    if jwt_file:
        if not (rule := os.environ.get("KVP2P_TRUST_RULE")):
            raise ConfigError("KVP2P_JWT_FILE needs KVP2P_TRUST_RULE, the name of a trust rule")
        login = login_by_jwt(urls, rule, jwt_file)
        cache = login_path(*urls, rule, login.jwt_file) if is_command else None
        return SignedInTokens(login, cache, is_cache=True)
    if stored := stored_login(urls):
        return SignedInTokens(stored, login_path(urls[0]))
    return TokenSource()


def login_by_jwt(urls: Sequence[str], rule: str, jwt_file: str | os.PathLike[str]) -> Login:
    """Return a login that has no token yet."""
    # Links stay as they are, because Kubernetes renews the file by changing one.
    return Login(urls=tuple(urls), rule=rule, jwt_file=str(Path(jwt_file).absolute()))


def jwt_form(jwt: str) -> dict[str, str]:
    """Return the fields of the request that exchanges a JWT."""
    return {
        "grant_type": "urn:ietf:params:oauth:grant-type:token-exchange",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "subject_token": jwt,
    }


def cluster_id_of(nodes: OpenRoutes) -> Plan[str]:
    """Ask a node for the id of its cluster. Raises RequestFailed."""
    return (yield from _ask(nodes, Health, "GET", "/healthz")).cluster_id


def terms_of(nodes: OpenRoutes, rule: str) -> Plan[SignInTerms]:
    """Ask a member what a rule needs. Raises RequestFailed."""
    return _ask(nodes, SignInTerms, "GET", f"/sign-in/{quote(rule, safe='')}")


def exchange(
    nodes: OpenRoutes, login: Login, form: Mapping[str, str], *, waits: bool = True
) -> Plan[Login]:
    """Return a login with a new token, and the one before. Raises RequestFailed.

    With `waits`, repeat the request for a while if the members are overloaded.
    """
    gives_up_at = time.monotonic() + (_OVERLOAD_S_MAX if waits else 0)
    pause_s = RETRY_S_MIN
    while True:
        try:
            return (yield from _exchange_once(nodes, login, form))
        except RequestFailed as failure:
            if failure.code != "overloaded" or time.monotonic() >= gives_up_at:
                raise
        pause_s = min(4 * pause_s, _OVERLOAD_PAUSE_S_MAX)
        yield Pause(random.uniform(RETRY_S_MIN, pause_s))


def _exchange_once(nodes: OpenRoutes, login: Login, form: Mapping[str, str]) -> Plan[Login]:
    began = time.time()
    target = f"/sign-in/{quote(login.rule, safe='')}"
    answer = yield from _ask(nodes, SignedIn, "POST", target, urlencode(form).encode())
    now = time.time()
    token = HeldToken(
        answer.access_token, now, began + answer.expires_in, now + ARRIVAL_S, answer.id
    )
    return replace(
        login,
        tokens=(token, *login.tokens[:1]),
        subject=answer.subject,
        jwt_digest=digest_of(form.get("subject_token", "")),
    )


def _ask[T](
    nodes: OpenRoutes, kind: type[T], method: str, target: str, body: bytes = b""
) -> Plan[T]:
    """Return a document. An exchange may be repeated: unused tokens expire."""
    try:
        response = yield from nodes.ask_without_token(method, target, _FORM if body else (), body)
    except RequestFailed as failure:
        if failure.code != "member_required":
            raise
        raise RequestFailed(
            failure.code,
            "an edge does not sign anybody in; add the address of a member after that of the "
            "edge, as in https://EDGE:8787,https://MEMBER:8787",
        ) from failure
    try:
        return msgspec.json.decode(response.body, type=kind)
    except msgspec.DecodeError as error:
        message = "the answer is not from a kvp2p node; check the address"
        raise RequestFailed("not_a_node", message, response.status) from error


class SignedInTokens(TokenSource):
    """The tokens of a login. Other processes may renew them in the file at `path`.

    With `is_cache`, that file is optional, and counts only while the JWT file has the same JWT.
    """

    can_change = True

    def __init__(self, login: Login, path: Path | None = None, *, is_cache: bool = False) -> None:
        super().__init__()
        self._login = login
        self._file = None if path is None else WatchedFile(path)
        self._is_cache = is_cache
        self._cluster_id = ""  # that a node has named
        self._renewing_until = 0.0  # this and the next time are monotonic
        self._tried_at = -RETRY_S_MAX
        self._retry_s = 0.0
        self._failure: RequestFailed | None = None  # of the last renewal

    def current(
        self, nodes: OpenRoutes, refusal: Response | None = None
    ) -> Plan[Sequence[HeldToken]]:
        while True:
            self._load(is_urgent=refusal is not None)
            login = self._login
            if login.cluster_id != self._cluster_id and login.tokens:
                yield from self._check_cluster(nodes, login)
                continue
            now = time.time()
            valid = [token for token in login.tokens if now < token.expires_at]
            if not login.jwt_file:
                if not valid:
                    raise _login_required(login, "has expired")
                return valid
            is_revoked = False
            if valid:
                newest = valid[0]
                is_revoked = bool(refusal and not refusal.lag_s and now >= newest.replaceable_at)
                if not is_revoked and now < (newest.issued_at + newest.expires_at) / 2:
                    return valid
            usable = [] if is_revoked else valid
            if self._claim_renewal(login, has_token=bool(usable)):
                if (yield from self._renew(nodes, login, is_early=is_revoked, waits=not usable)):
                    return self._login.tokens[: 1 + bool(valid)]
                if usable:
                    _LOG.warning("%s; the token is still valid", self._failure)
            if usable:
                return usable
            if (failure := self._failure) and time.monotonic() >= self._renewing_until:
                # A copy, because each `raise` makes the traceback of an exception longer.
                raise type(failure)(
                    failure.code, failure.message, failure.status, failure.retry_after_s
                )
            yield Pause(_POLL_S)

    def _load(self, *, is_urgent: bool) -> None:
        with suppress(OSError):
            changed = self._file and self._file.changed_text(is_urgent=is_urgent)
            found, own = changed and parse_login(changed[0]), self._login
            if not (found and found.tokens and set(own.urls) <= set(found.urls)):
                return
            if own.tokens and found.tokens[0].issued_at <= own.tokens[0].issued_at:
                return
            # The next job on this machine may put the JWT of another subject at the same path.
            if not self._is_cache or found.jwt_digest == digest_of(text_of(Path(own.jwt_file))):
                self._login = found

    def _check_cluster(self, nodes: OpenRoutes, login: Login) -> Plan[None]:
        """An address may lead to another cluster now, for example through a tunnel."""
        self._cluster_id = yield from cluster_id_of(nodes)
        if self._cluster_id != login.cluster_id:
            if not self._is_cache:
                raise _login_required(login, "is for another cluster than the one at this address")
            self._login = replace(login, tokens=())

    def _claim_renewal(self, login: Login, *, has_token: bool) -> bool:
        retry_s = self._retry_s if has_token else min(self._retry_s, _RETRY_WITHOUT_TOKEN_S_MAX)
        with _lock:
            now = time.monotonic()
            is_free = now >= max(self._renewing_until, self._tried_at + retry_s)
            if is_claimed := is_free and self._login is login:
                self._renewing_until = now + _RENEWAL_S_MAX
        return is_claimed

    def _renew(self, nodes: OpenRoutes, login: Login, *, is_early: bool, waits: bool) -> Plan[bool]:
        """Exchange the present JWT. Return whether that has worked."""
        try:
            form = jwt_form(_read_jwt(login.jwt_file))
            if self._file and not login.tokens:
                self._cluster_id = yield from cluster_id_of(nodes)
            login = replace(login, cluster_id=self._cluster_id)
            login = yield from exchange(nodes, login, form, waits=waits)
        except RequestFailed as failure:
            message = f"cannot sign in by the rule {login.rule}: {failure.message}"
            self._failure = type(failure)(
                failure.code, message, failure.status, failure.retry_after_s
            )
            # The random part keeps the pods of a lost member from returning all at once.
            longer_s = max(RETRY_S_MIN, self._retry_s * random.uniform(1.5, 2))
            self._tried_at, self._retry_s = time.monotonic(), min(longer_s, RETRY_S_MAX)
            return False
        else:
            self._keep(_not_replaceable_soon(login) if is_early else login)
            self._tried_at, self._retry_s, self._failure = time.monotonic(), RETRY_S_MIN, None
            return True
        finally:
            self._renewing_until = 0.0

    def _keep(self, login: Login) -> None:
        self._login = login
        with suppress(OSError):  # a pod may have no folder to write to
            if self._file and (self._is_cache or exists(self._file.path)):  # not after `logout`
                save_login(self._file.path, login)


def _not_replaceable_soon(login: Login) -> Login:
    newest, *others = login.tokens
    pause_s = (newest.expires_at - newest.issued_at) / _REPLACEMENTS_PER_LIFE_MAX
    newest = replace(newest, replaceable_at=newest.replaceable_at + pause_s)
    return replace(login, tokens=(newest, *others))


def _read_jwt(path: str) -> str:
    try:
        if jwt := text_of(Path(path)):
            return jwt
        problem = "it is empty"
    except OSError as error:
        problem = error.strerror or str(error)
    raise RequestFailed("no_token", f"cannot read the JWT file {path}: {problem}")


def _login_required(login: Login, problem: str) -> RequestFailed:
    return RequestFailed(
        "login_required", f"the stored token {problem}; run `kvp2p login {login.rule}` again"
    )
