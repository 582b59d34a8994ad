"""The connection of a command to a node.

Decides: where `--url`, `--token` and `--json` come from. Options after the command's name override
those before it, which override the environment.
Keeps true: no write is sent twice [I10]. Only this module turns errors of the client into failures
of the command.
In and out: `Session.run` calls an async function with an open client of the data port.
`Session.client` opens a `kvp2p.Client`, for commands that need its failover, watch or history.
`Session.api` sends a request to the API port.

A command that needs the API port takes its address from `--api-url`. Without this option, the
command asks the data port for the address.
"""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import typer

from kvp2p.cli.failures import (
    REFUSED,
    Failure,
    interrupted,
    interrupted_write,
    refused,
    unknown,
    usage,
)
from kvp2p.cli.output import say
from kvp2p.net.addresses import URL_DEFAULT, connection_failure, parse_url
from kvp2p.net.tls.contexts import client_context

if TYPE_CHECKING:
    import httpx

    from kvp2p import client as sdk
    from kvp2p.client.pipelined import Client, Refused, Unknown

TIMEOUT_S: Final = 15.0  # a node needs at most 6 s for a write

# The advice when no connection to the advertised address of an API port is possible.
_ADVERTISED: Final = (
    "The node advertises this address for its API port. If the address is wrong, use --api-url, or "
    "correct advertise and advertise_api_port in the node's kvp2p.toml."
)
_UNKNOWN_AUTHORITY: Final = (
    "Copy the file ca.pem from the directory of any node of this cluster, and set KVP2P_CA_FILE to "
    "its path. A copy from before `cluster rotate-ca`, or of another cluster, may not work."
)
_NO_ANSWER: Final = "Ask another node (--url or KVP2P_URL), or try again."

Url = Annotated[
    str | None,
    typer.Option(
        "--url",
        help=f"Address of any node. [env: KVP2P_URL; default: {URL_DEFAULT}]",
        show_default=False,
    ),
]
ApiUrl = Annotated[
    str | None,
    typer.Option(
        "--api-url",
        help="Address of the API port, if it is not the one that the node advertises.",
        show_default=False,
    ),
]
Token = Annotated[
    str | None, typer.Option("--token", help="Token to use. [env: KVP2P_TOKEN]", show_default=False)
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON document, for programs.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")]

T = TypeVar("T")


@dataclass(frozen=True)
class Session:
    """The addresses and the token that a command uses.

    Without an `api_url`, the session asks the node at `url` for the address of its API port.
    `timeout_s` limits each request of `api`. For HTTPS, the certificates in
    `ca_file` are trusted, besides those of this machine.
    """

    url: str
    token: str | None
    as_json: bool
    api_url: str | None = None
    timeout_s: float = TIMEOUT_S
    ca_file: str | None = None

    def run(
        self,
        work: Callable[[Client], Awaitable[T]],
        connections: int = 1,
        *,
        writes: bool | Callable[[], bool] = False,
        connects_at_once: bool = True,
    ) -> T:
        """Call `work` with an open client.

        `writes` is for Ctrl-C: it says whether a write may have been sent. Pass True if `work`
        begins with a write, or a function that returns whether a write has begun. If
        `connects_at_once` is true, the connections are opened before `work` begins.
        """
        import trio

        from kvp2p.client.pipelined import (
            ClientConfig,
            ClientError,
            ConnectionConfig,
            NotSent,
            ReadRefused,
            open_client,
        )

        has_begun = False

        async def run() -> T:
            nonlocal has_begun
            config = ClientConfig(
                connections=connections,
                connects_at_once=connects_at_once,
                connection=ConnectionConfig(ca_file=self.ca_file),
            )
            async with open_client(self.url, self.token, config=config) as client:
                has_begun = True
                return await work(client)

        try:
            return trio.run(run)
        except NotSent as error:
            reason = error.reason.removeprefix(f"no connection to {self.url}: ")
            raise Failure(
                REFUSED, "not_sent", f"cannot reach {self.url}: {reason}", _advice(reason)
            ) from error
        except ReadRefused as error:
            raise refused(
                error.code or f"http_{error.status}", error.message or f"status {error.status}"
            ) from error
        except ClientError as error:
            raise Failure(
                REFUSED,
                "connection_lost",
                f"the connection to {self.url} was lost: {error}",
                "Try again.",
            ) from error
        except (KeyboardInterrupt, BaseExceptionGroup) as error:
            if not _is_interruption(error):
                raise
            may_have_written = writes() if callable(writes) else writes and has_begun
            raise (interrupted_write() if may_have_written else interrupted()) from error

    @contextmanager
    def client(self, other_urls: Sequence[str] = ()) -> Iterator[sdk.Client]:
        """Open a client of this node, and of others that may replace it. A call tries each node
        once. Its errors leave the block as failures.
        """
        from kvp2p import client as sdk

        urls = [self.url, *other_urls]
        try:
            with sdk.Client(
                urls, self.token or "", ca_file=self.ca_file, timeout_s=self.timeout_s, retry_s=0
            ) as client:
                yield client
        except sdk.OutcomeUnknown as error:
            raise unknown(error.reason) from error
        except sdk.RequestFailed as error:
            if error.code in ("not_sent", "connection_lost"):
                advice = _advice(error.message, None if error.code == "not_sent" else _NO_ANSWER)
                raise Failure(REFUSED, error.code, error.message, advice) from error
            raise refused(error.code, error.message) from error

    @cached_property
    def health(self) -> dict[str, Any]:
        """The response of the node to `/healthz`, which needs no token."""
        document: dict[str, Any] = self._request("GET", f"{self.api_url or self.url}/healthz", None)
        return document

    def api(self, method: str, path: str, document: object = None) -> Any:
        """Send a request to the API port of the node. Return the JSON of the response, or None."""
        if self.api_url is not None:
            return self._request(method, self.api_url + path, document)
        url = self.advertised(self.health["api_url"])
        return self._request(method, url + path, document, _ADVERTISED)

    def advertised(self, url: str) -> str:
        """Return the address to use for an address that a node advertises.

        If the user has chosen HTTPS for `url`, other ports and nodes must not get the token without
        encryption. All ports that answer HTTP also answer HTTPS.
        """
        return url.replace("http:", "https:", 1) if self.url.startswith("https:") else url

    def read(self, work: Callable[[dict[str, str]], Awaitable[T]]) -> T:
        """Run an async function that only reads. It gets the headers with the token."""
        import trio

        try:
            return trio.run(work, self._headers)
        except (KeyboardInterrupt, BaseExceptionGroup) as error:
            if not _is_interruption(error):
                raise
            raise interrupted() from error

    @property
    def _headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    def _request(self, method: str, url: str, document: object, advice: str | None = None) -> Any:
        """Send one request. If it cannot connect to `url`, the failure contains `advice`."""
        import httpx

        try:
            answer = httpx.request(
                method,
                url,
                headers=self._headers,
                json=document,
                timeout=self.timeout_s,
                verify=client_context(self.ca_file),
                trust_env=False,
            )
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            reason = connection_failure(error)
            raise Failure(
                REFUSED, "not_sent", f"cannot reach {url}: {reason}", _advice(reason, advice)
            ) from error
        except httpx.HTTPError as error:
            if method == "GET":
                raise Failure(
                    REFUSED, "connection_lost", f"no answer from {url}: {error}", _NO_ANSWER
                ) from error
            raise unknown(f"{url} gave no answer: {error}") from error
        except KeyboardInterrupt as error:
            raise (interrupted() if method == "GET" else interrupted_write()) from error
        return _document(method, url, answer)


def _document(method: str, url: str, answer: httpx.Response) -> Any:
    if answer.status_code == 204:
        return None
    try:
        document = answer.json()
    except ValueError:
        document = None
    if answer.is_success and isinstance(document, dict):
        return document
    error = document.get("error") if isinstance(document, dict) else None
    details = error if isinstance(error, dict) else {}
    # Nodes say whether the write was applied, but the error page of a proxy does not. From a proxy,
    # 4xx means that the write was not applied, and 5xx that the outcome is unknown.
    is_certain = details.get("applied") == "no" or (
        "applied" not in details and 400 <= answer.status_code < 500
    )
    if method != "GET" and not is_certain:
        raise unknown(
            str(
                details.get("message")
                or f"{url} answered {answer.status_code}, but not like a kvp2p node"
            )
        )
    if not details:
        raise Failure(
            REFUSED,
            "not_a_node",
            f"{url} answered {answer.status_code}, but not like a kvp2p node",
            "Check the address.",
        )
    raise refused(str(details.get("code")), str(details.get("message")))


def _advice(reason: str, otherwise: str | None = None) -> str | None:
    """Return what to do when a node cannot be reached for this reason."""
    return _UNKNOWN_AUTHORITY if "unknown authority" in reason else otherwise


def _is_interruption(error: BaseException) -> bool:
    """Return whether Ctrl-C caused an error. trio wraps KeyboardInterrupt in an exception group."""
    return (
        not isinstance(error, BaseExceptionGroup) or error.split(KeyboardInterrupt)[0] is not None
    )


def session_of(
    context: typer.Context,
    url: str | None,
    token: str | None,
    as_json: bool,
    api_url: str | None = None,
) -> Session:
    """Return the session of this command. Raises Failure for an invalid address or token."""
    root: Session = context.find_root().obj
    session = Session(
        data_address("--url", url or root.url),
        token or root.token,
        as_json or root.as_json,
        _address("--api-url", api_url, "the URL of an API port, such as http://127.0.0.1:8788")
        if api_url
        else None,
        ca_file=root.ca_file,
    )
    if session.token is not None and not (session.token.isascii() and session.token.isprintable()):
        usage("--token has invalid characters")
    context.find_root().obj = session
    return session


def with_api_session(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options --url, --api-url, --token and --json.

    The command gets the `Session` that they describe as its first argument.
    """

    def run(
        context: typer.Context,
        url: Url = None,
        api_url: ApiUrl = None,
        token: Token = None,
        as_json: Json = False,
        **own: Any,
    ) -> None:
        command(session_of(context, url, token, as_json, api_url), **own)

    # typer reads the signature: the context, the command's own parameters, then the options above
    context, *options, _ = inspect.signature(run, eval_str=True).parameters.values()
    _, *own = inspect.signature(command, eval_str=True).parameters.values()
    _set_signature(run, [context, *own, *options])
    run.__doc__ = command.__doc__
    return run


def with_session(command: Callable[..., None]) -> Callable[..., None]:
    """Do the same without --api-url, for commands that need only the data port."""
    run = with_api_session(command)
    shown = inspect.signature(run).parameters.values()
    _set_signature(run, [one for one in shown if one.name != "api_url"])
    return run


def _set_signature(run: Callable[..., None], parameters: list[inspect.Parameter]) -> None:
    named = [one.replace(kind=one.KEYWORD_ONLY) for one in parameters]
    run.__signature__ = inspect.Signature(named)  # type: ignore[attr-defined]


def data_address(option: str, url: str) -> str:
    """Return the address of a data port in an option. Raises Failure if it is invalid."""
    return _address(option, url, f"the URL of a data port, such as {URL_DEFAULT}")


def _address(option: str, url: str, expected: str) -> str:
    """Return a URL with its scheme in lower case and without a slash at the end.

    Raises Failure if it is invalid.
    """
    try:
        parse_url(url, "http", expected)
    except ValueError as error:
        usage(f"invalid {option} {url!r}: {error}")
    scheme, mark, rest = url.partition("://")
    return scheme.lower() + mark + rest.rstrip("/")


def failed(outcome: Refused | Unknown) -> Failure:
    """Return the failure for a write that was not acknowledged."""
    from kvp2p.client.pipelined import Unknown

    if isinstance(outcome, Unknown):
        return unknown(outcome.reason)
    return refused(outcome.code or f"http_{outcome.status}", outcome.message)


def print_json(document: object) -> None:
    """Print one JSON document to stdout."""
    sys.stdout.write(json.dumps(document, indent=2, ensure_ascii=False) + "\n")


def report(session: Session, document: object, text: str) -> None:
    """Print the result of a change: the document with --json, otherwise the text."""
    if session.as_json:
        print_json(document)
    else:
        say(text)
