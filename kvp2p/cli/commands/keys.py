"""`kvp2p get`, `put`, `delete` and `list`.

Decides: a value goes to stdout unchanged; remarks and progress go to stderr. A newline follows a
value on a terminal, but never in a pipe or file.
Keeps true:
* The exit code says how a write ended [I10]. An interrupted upload stores nothing.
* Keys are sent unchanged: `..x`, `a//b` and `%41` are ordinary keys. Only `--encoded`
  percent-decodes them.
* A large value is sent and received in parts, and is never completely in memory [I9].
"""

import json
import os
import shlex
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from io import BytesIO
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, TYPE_CHECKING, Annotated, Any, Final

from kvp2p.atomic_file import replace_atomically
from kvp2p.cli.options.files import Output, SaveOld, file_or_dash
from kvp2p.cli.options.keys import (
    KEY_HELP,
    Encoded,
    ExpiresIn,
    IfVersion,
    Key,
    Namespace,
    Prefix,
    key_of,
)
from kvp2p.cli.options.wait import Site, Timeout, Waits, wait_of
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import DryRun, Yes, check_version, with_session
from kvp2p.client import (
    FileChanged,
    KeyDelete,
    KeyInfo,
    KeyPut,
    OutcomeUnknown,
    Queued,
    WrittenVersion,
)
from kvp2p.client.idempotency import check_key
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import ATOMIC_BYTES_MAX, EXPIRES_AT_MAX, LIST_KEYS_MAX, VALUE_BYTES_MAX
from kvp2p.schema.response import OnProgress
from kvp2p.schema.validation.value_headers import encode_headers
from kvp2p.tools.content_type import guessed_type
from kvp2p.tools.failures import UNKNOWN, Failure, not_written, refused, usage
from kvp2p.tools.output import (
    byte_progress,
    escaped,
    moment,
    print_json,
    print_table,
    say,
    value_fields,
    without_none,
)
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import DASH, finish_output, open_file, parts_of

if TYPE_CHECKING:
    from kvp2p.tools.wait import PlannedWait

LARGE_BYTES: Final = 1024 * 1024  # a guess: smaller values need no progress bar

Linearizable = Annotated[
    bool,
    Option("--linearizable", help="Include all completed writes. This needs the leader."),
]
Queues = Annotated[
    bool,
    Option("--queue", help="At an edge: queue the write, also without an uplink. Print its id."),
]
IdempotencyKey = Annotated[
    str | None,
    Option(help="Name the write, as with a UUID, so that a repetition is safe.", metavar="TEXT"),
]


@with_session
def get(
    session: Session,
    namespace: Namespace,
    key: Key,
    output: Output = None,
    min_version: Annotated[
        str | None, Option(help="Wait until the node has this version.", metavar="VERSION")
    ] = None,
    linearizable: Linearizable = False,
    encoded: Encoded = False,
) -> None:
    """Print a value, exactly as it was stored.

    Examples:
      kvp2p get settings theme
      kvp2p get images logo.png > logo.png
      kvp2p get settings theme --json     value, metadata, version and expiry
      kvp2p get locks job --linearizable  never an old value, at any node
      kvp2p get notes 'shopping list'
      kvp2p get notes --encoded shopping%20list%0A
      kvp2p get notes -- -draft           a key that starts with a dash
    """
    check_version("--min-version", min_version)
    name = key_of(key, encoded=encoded)
    output = None if output == DASH else output
    kept = BytesIO()  # keeps the value if it is printed as JSON
    sink = nullcontext(kept.write) if session.as_json and output is None else open_sink(output)
    try:
        with (
            session.reader(linearizable=linearizable) as client,
            sink as write,
            _progress("reading") as on_progress,
        ):
            found = client.download(
                namespace,
                name,
                write,
                min_version=min_version,
                linearizable=linearizable,
                on_progress=on_progress,
            )
            if found is None:
                # Raise before the sink closes, or it would replace the output file by an empty one.
                raise refused("key_not_found", f"the key {escaped(key)!r} does not exist")
    except OSError as error:
        raise not_written(output, error) from error
    if session.as_json:
        value = value_fields(kept.getvalue()) if output is None else {}
        document: dict[str, Any] = {"key": key, **value, "version": found.version}
        document |= {"headers": found.headers} if found.headers else {}
        document |= {"lag_s": found.lag_s} if found.lag_s else {}
        print_json(document | {"metadata": found.metadata, "expires_at": found.expires_at})


@with_session
def put(
    session: Session,
    namespace: Namespace,
    key: Key,
    value: Annotated[str | None, Argument(help="Value. Default, or -: read it from stdin.")] = None,
    file: Annotated[
        Path | None,
        Option(
            "--file",
            "-f",
            parser=file_or_dash,
            metavar="FILE",
            help="Read the value from a file; - is stdin.",
        ),
    ] = None,
    metadata: Annotated[
        str | None, Option(help="Any JSON value, up to 1024 bytes.", metavar="JSON")
    ] = None,
    content_type: Annotated[
        str | None,
        Option(help="Such as text/html. Default: guessed from the name of --file."),
    ] = None,
    content_encoding: Annotated[
        str, Option(help="How the value is compressed already, such as gzip.")
    ] = "",
    cache_control: Annotated[
        str, Option(help="How long browsers may keep the value, such as max-age=3600.")
    ] = "",
    expires_in: ExpiresIn = None,
    expires_at: Annotated[
        int | None,
        Option(help="Unix time of expiry in seconds.", min=1, max=EXPIRES_AT_MAX),
    ] = None,
    if_version: IfVersion = None,
    if_absent: Annotated[
        bool, Option("--if-absent", help="Write only if the key does not exist.")
    ] = False,
    encoded: Encoded = False,
    queues: Queues = False,
    waits: Waits = False,
    site: Site = None,
    timeout: Timeout = None,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Store a value, and print its version.

    The version appears when a majority of the voters has the value on disk. With --wait, the
    exit code is 1 if the value is stored, but has not reached all nodes in time.

    With --queue, the write is only on the disk of the edge, and reads do not show it yet. It may
    have 192 KiB. A member just does the write.

    A repetition with the same --idempotency-key changes nothing: for 10 minutes, or with --queue
    for 30 days. Such a write may have 192 KiB, too.

    Examples:
      kvp2p put settings theme dark
      kvp2p put images logo.png --file logo.png --metadata '{"by":"ada"}'
      kvp2p put site app.js --file app.js.gz --content-encoding gzip --cache-control max-age=60
      kvp2p put prices milk 1.09 --wait --timeout 120
      kvp2p put orders till-1/1042 420 --queue
      date | kvp2p put settings started
      kvp2p put locks job-7 mine --if-absent --expires-in 3600
      kvp2p put videos intro --file intro.mp4      up to 25 MiB
      kvp2p put settings offset -- -5              a value or key that starts with a dash
    """
    if value is not None and file is not None:
        usage("use either a value or --file, not both")
    if if_version is not None and if_absent:
        usage("use either --if-version or --if-absent, not both")
    if expires_in is not None and expires_at is not None:
        usage("use either --expires-in or --expires-at, not both")
    if queues and waits:
        usage("use either --queue or --wait, not both")
    check_version("--if-version", if_version)
    _check_idempotency_key(idempotency_key)
    name = key_of(key, encoded=encoded)
    parsed = _parse_metadata(metadata)
    wait = wait_of(session, namespace, site, timeout, waits=waits)
    namespace = wait.namespace if wait else namespace
    with (
        open_source(value, file) as (source_name, source),
        _fitting_advice(queues=queues),
        session.client() as client,
        _progress("writing") as on_progress,
    ):
        if content_type is None and file is not None:
            content_type = guessed_type(file, source, is_compressed=bool(content_encoding))
        options: dict[str, Any] = {
            "metadata": parsed,
            "headers": _value_headers(content_type, content_encoding, cache_control),
            "expires_in_s": expires_in,
            "expires_at": expires_at,
            "if_version": if_version,
            "if_exists": False if if_absent else None,
        }
        try:
            if queues:
                operation = KeyPut(name, _queued_value(source), **options)
                version = client.queue(namespace, [operation], idempotency_key=idempotency_key)
            else:
                options["idempotency_key"] = idempotency_key
                version = client.put(namespace, name, source, on_progress=on_progress, **options)
        except FileChanged:
            usage(f"{source_name} changed its size while it was read; nothing was stored")
        except OSError as error:
            usage(f"cannot read {source_name}: {error.strerror}")
    _print_version(session, version, wait)


@with_session
def delete(
    session: Session,
    namespace: Namespace,
    key: Annotated[str | None, Argument(help=KEY_HELP)] = None,
    if_version: IfVersion = None,
    encoded: Encoded = False,
    prefix: Annotated[
        str | None, Option(help="Delete all keys with this prefix, in place of KEY.")
    ] = None,
    everything: Annotated[bool, Option("--all", help="Delete all keys, in place of KEY.")] = False,
    old_values_file: SaveOld = None,
    is_dry_run: DryRun = False,
    yes: Yes = False,
    queues: Queues = False,
    waits: Waits = False,
    site: Site = None,
    timeout: Timeout = None,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Delete a key, and print the version of the deletion. A missing key is not an error.

    With --prefix or --all, the command first says how many keys it has found, and asks.
    `kvp2p sync` and `run` load all of the deletion, or nothing. If the history cannot hold the
    values for `kvp2p undo`, it needs --save-old.

    Examples:
      kvp2p delete settings theme
      kvp2p delete settings theme --if-version 000000010193...
      kvp2p delete logs --prefix 2025- --dry-run
    """
    if everything:
        if prefix is not None:
            usage("use either --prefix or --all, not both")
        prefix = ""
    if queues and (waits or prefix is not None):
        usage("--queue works without --wait and --prefix")
    if prefix is not None:
        if key is not None or if_version is not None or encoded:
            usage("--prefix and --all work without KEY, --if-version and --encoded")
        if idempotency_key is not None:
            usage("--idempotency-key names one write, so it works without --prefix")
        wait = wait_of(session, namespace, site, timeout, waits=waits)
        from kvp2p.tools.bulk.delete_keys import delete_prefix  # `kvp2p get` must not load it

        delete_prefix(
            session,
            namespace,
            prefix,
            wait,
            old_values_file=old_values_file,
            is_dry_run=is_dry_run,
            yes=yes,
        )
        return
    if key is None:
        usage("name a KEY, or use --prefix")
    if is_dry_run or old_values_file is not None:
        usage("--dry-run and --save-old are only for --prefix and --all")
    check_version("--if-version", if_version)
    _check_idempotency_key(idempotency_key)
    name = key_of(key, encoded=encoded)
    wait = wait_of(session, namespace, site, timeout, waits=waits)
    namespace = wait.namespace if wait else namespace
    with _fitting_advice(queues=queues), session.client() as client:
        if queues:
            operation = KeyDelete(name, if_version=if_version)
            version = client.queue(namespace, [operation], idempotency_key=idempotency_key)
        else:
            version = client.delete(
                namespace, name, if_version=if_version, idempotency_key=idempotency_key
            )
    _print_version(session, version, wait)


def _check_idempotency_key(key: str | None) -> None:
    try:
        if key is not None:
            check_key(key)
    except ValueError as error:
        usage(str(error))


def _queued_value(source: IO[bytes]) -> bytes:
    value = source.read(ATOMIC_BYTES_MAX + 1)
    if len(value) > ATOMIC_BYTES_MAX:
        message = f"the value is too large for --queue; the limit is {ATOMIC_BYTES_MAX} bytes"
        raise refused("value_too_large", message)
    return value


@contextmanager
def _fitting_advice(*, queues: bool) -> Iterator[None]:
    """Replace the advice that is wrong for a queued write, or one with an idempotency key."""
    try:
        yield
    except Failure as failure:
        cause = failure.__cause__
        if isinstance(cause, OutcomeUnknown) and (key := cause.idempotency_key):
            when = "" if queues else " within 5 minutes"
            failure.advice = f"Run it again{when} with --idempotency-key={shlex.quote(key)}"
            failure.document["idempotency_key"] = key
        elif queues and failure.status == UNKNOWN:
            failure.advice = "Before you retry, check `kvp2p outbox list`, and then the key."
        elif queues and failure.code == "disk_full":
            failure.advice = "Nothing was written. Free some space on that disk."
        raise


@with_session
def list_keys(
    session: Session,
    namespace: Namespace,
    prefix: Prefix = "",
    limit: Annotated[int | None, Option(help="Stop after so many keys.", min=1)] = None,
    cursor: Annotated[
        str | None, Option(help="Start after the page that printed this cursor.")
    ] = None,
    everything: Annotated[bool, Option("--all", help="Do not stop at --limit.")] = False,
    is_long: Annotated[
        bool, Option("--long", "-l", help="Also print versions, expiry and metadata.")
    ] = False,
    linearizable: Linearizable = False,
) -> None:
    """List all keys in byte order, one on each line.

    Examples:
      kvp2p list settings
      kvp2p list logs --prefix 2026-11- --limit 20
      kvp2p list settings --long
    """
    listed: list[KeyInfo] = []
    left = sys.maxsize if limit is None or everything else limit
    namespace = session.namespace_id(namespace, linearizable=linearizable)
    with session.reader(linearizable=linearizable) as client:
        while True:
            size = min(left, limit or left, LIST_KEYS_MAX)
            page = client.list_page(
                namespace, prefix, limit=size, cursor=cursor, linearizable=linearizable
            )
            listed.extend(page.keys)
            cursor = page.cursor
            left -= len(page.keys)
            if cursor is None or not left:
                break
            if not (session.as_json or is_long):
                _print_names(listed)
                listed.clear()
    if session.as_json:
        keys = [_listed(key) for key in listed]
        print_json(without_none({"keys": keys, "list_complete": cursor is None, "cursor": cursor}))
        return
    if is_long:
        _print_details(listed)
    else:
        _print_names(listed)
    if cursor is not None:
        say(f"There are more keys. For the next ones, add --cursor {cursor}")


def _print_names(listed: list[KeyInfo]) -> None:
    for key in listed:
        sys.stdout.write(escaped(key.name) + "\n")


def _print_details(listed: list[KeyInfo]) -> None:
    rows = [
        (
            key.name,
            key.version,
            "never" if key.expires_at is None else moment(key.expires_at),
            "" if key.metadata is None else json.dumps(key.metadata, ensure_ascii=False),
        )
        for key in listed
    ]
    print_table(("NAME", "VERSION", "EXPIRES", "METADATA"), rows, folds="NAME")


def _listed(key: KeyInfo) -> dict[str, Any]:
    optional = without_none({"metadata": key.metadata, "expires_at": key.expires_at})
    return {"name": key.name, "version": key.version, **optional}


def _print_version(
    session: Session, version: WrittenVersion | Queued, wait: PlannedWait | None
) -> None:
    if isinstance(version, Queued):
        if not session.as_json:
            sys.stdout.write(escaped(version.id) + "\n")
        text = f"Queued at {version.edge}. Reads show the write when the leader has applied it."
        report(session, {"id": version.id, "edge": version.edge}, text)
        return
    document: dict[str, object] = {"version": version, "visible": version.is_visible}
    if session.as_json:
        print_json(wait.after_write(version, document) if wait else document)
        return
    sys.stdout.write(escaped(version) + "\n")
    if wait is not None:
        finish_output()
        wait.after_write(version, document)
    elif not version.is_visible:
        say(
            "The write is stored, but this node does not show it yet. "
            "To wait for it, read with --min-version. An edge never shows a write-only namespace."
        )


def _parse_metadata(text: str | None) -> Any:
    if text is None:
        return None
    try:
        return json.loads(os.fsencode(text))
    except ValueError as error:
        usage(f"--metadata is not valid JSON: {error}")


def _value_headers(media_type: str | None, encoding: str, cache_control: str) -> dict[str, str]:
    given = {
        "content-type": media_type,
        "content-encoding": encoding,
        "cache-control": cache_control,
    }
    headers = {name: text for name, text in given.items() if text}
    try:
        encode_headers(headers)
    except RequestError as error:
        usage(error.message)
    return headers


@contextmanager
def _progress(word: str) -> Iterator[OnProgress]:
    """Yield a function that shows a progress bar as soon as it learns that the value is large."""
    with ExitStack() as stack:
        bar = cache(lambda: stack.enter_context(byte_progress(word)))
        yield lambda done, total: bar()(done, total) if total > LARGE_BYTES else None


@contextmanager
def open_source(value: str | None, file: Path | None) -> Iterator[tuple[str, IO[bytes]]]:
    """Open the value of a command: the argument, the file, or stdin. `-` means stdin.

    Yields a name for messages, and a seekable file. stdin is first copied to a temporary file,
    because its length is unknown.
    """
    with SpooledTemporaryFile[bytes](max_size=LARGE_BYTES) as aside:
        name = "the value"
        if value not in (None, "-"):
            aside.write(os.fsencode(value))
        elif file is None or file == DASH:
            if file is None and sys.stdin.isatty():
                say("Type the value, and end it with Ctrl-D.")
            name = "stdin"
            _put_aside(sys.stdin.buffer, aside, name)
        else:
            name = str(file)
            with open_file(file) as stream:
                # Files below /proc have the size 0, and are copied like pipes.
                status = os.fstat(stream.fileno())
                if stat.S_ISREG(status.st_mode) and status.st_size > LARGE_BYTES:
                    yield name, stream
                    return
                _put_aside(stream, aside, name)
        aside.seek(0)
        yield name, aside


def _put_aside(stream: IO[bytes], aside: IO[bytes], name: str) -> None:
    left = VALUE_BYTES_MAX + 1
    try:
        for part in parts_of(stream):
            aside.write(part[:left])
            if not (left := max(0, left - len(part))):
                break
    except OSError as error:
        usage(f"cannot read {name}: {error.strerror}")
    if not left:
        raise refused(
            "value_too_large",
            f"{name} has more than {VALUE_BYTES_MAX} bytes, the limit; nothing was sent",
        )


@contextmanager
def open_sink(output: Path | None) -> Iterator[Callable[[bytes], Any]]:
    """Yield a function that writes the parts of a value to a file or stdout.

    An existing file is replaced only when the new one is complete.
    """
    if output is None:
        last = b"\n"

        def write(part: bytes) -> None:
            nonlocal last
            sys.stdout.buffer.write(part)
            last = part[-1:]

        yield write
        if sys.stdout.isatty() and last != b"\n":
            write(b"\n")  # so that the prompt of the shell starts on a new line
        return
    with replace_atomically(output) as stream:
        yield stream.write
