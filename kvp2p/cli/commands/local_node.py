"""`kvp2p init`, `serve`, `config`, `encrypt`, `compact` and `deploy`: set up and run a local node.

Keeps true: options override `kvp2p.toml` and are checked in the same way. Nothing is created or
started with an invalid setting.
`deploy` prints the files of `kvp2p/cli/deploy`, for users who have no clone.
"""

from __future__ import annotations

import contextlib
import json
import shlex
import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from kvp2p.cli.deploy import FILES, path_of
from kvp2p.cli.options.local_node import (
    Advertise,
    DataPort,
    Directory,
    ExaminedKey,
    Host,
    MasterKey,
    MeshPort,
    absolute_key_file,
    warn_of_key_beside_store,
)
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Json, Yes
from kvp2p.core.errors import JoinUnconfirmed
from kvp2p.net.tls.names import advice_on_missing
from kvp2p.schema.status.edges import SAVE_OUTBOX
from kvp2p.schema.status.wording import format_size
from kvp2p.tools.failures import INTERRUPTED, REFUSED, UNFINISHED, UNKNOWN, Failure, usage
from kvp2p.tools.output import (
    byte_progress,
    confirm,
    escaped,
    print_json,
    print_table,
    say,
    undone_if_not_printed,
)
from kvp2p.tools.standard_streams import exiting_on_signals

if TYPE_CHECKING:
    from kvp2p.net.joining import JoinWait
    from kvp2p.server.offline.data_directory import Created
    from kvp2p.server.offline.encrypt_node import Encrypted


AdvertiseDataPort = Annotated[
    int | None, Option(help="Data port that clients use. [default: --data-port]")
]
AdvertiseMeshPort = Annotated[
    int | None, Option(help="Port that other nodes use. [default: --mesh-port]")
]
Gateways = Annotated[int | None, Option(help="Number of gateway processes. [default: 2]")]
BindNamespace = Annotated[
    list[str] | None,
    Option(
        metavar="PORT|unix:PATH=NAMESPACE",
        help="Serve one namespace to Workers on a port of 127.0.0.1 or a unix socket, without a "
        "token. Repeatable.",
    ),
]
LogLevel = Annotated[str | None, Option(help="debug, info, warning or error. [default: info]")]
LogFormat = Annotated[str | None, Option(help="console or json. [default: console]")]


def _create_after_question(
    create: Callable[..., Created], wait: JoinWait, name: str, *, is_confirmed: bool
) -> Created:
    """Create an edge. If it replaces one that may have queued writes, warn and ask first."""
    try:
        return create(wait=wait)
    except JoinUnconfirmed as warning:
        wait.asks_first = wait.may_be_admitted = False
        say(f"Warning: {warning}")
        say(SAVE_OUTBOX)
    if not is_confirmed:
        confirm(f"Replace {name} for good?", "nothing was replaced")
    return create(wait=wait)


def init(
    directory: Directory,
    name: Annotated[
        str | None, Option(help="Name of the node. [default: name of the directory]")
    ] = None,
    join: Annotated[
        str | None,
        Option(
            envvar="KVP2P_JOIN_TOKEN",
            help="Join a cluster: the output of `kvp2p join-token create` on one of its machines.",
            metavar="TOKEN",
        ),
    ] = None,
    replace: Annotated[
        bool,
        Option("--replace", help="For an edge: take over the name from an edge of the same site."),
    ] = False,
    via: Annotated[
        str | None,
        Option(
            metavar="HOST:PORT",
            help="For an edge that reaches no member: the mesh port of an edge that does.",
        ),
    ] = None,
    timeout: Annotated[
        int | None,
        Option(
            metavar="SECONDS",
            help="With --join: how long to wait for a member that is still starting. 0 tries once. "
            "[default: 30; for an edge of a busy cluster: 120]",
            min=0,
            max=86_400,
        ),
    ] = None,
    cached_namespace: Annotated[
        list[str] | None,
        Option(
            metavar="PATTERN",
            help="For an edge: keep the large values of these namespaces only in the cache.",
        ),
    ] = None,
    cache_bytes_max: Annotated[
        int | None, Option(help="Room on the disk for the cache. [default: 1 GiB]")
    ] = None,
    host: Host = None,
    advertise: Advertise = None,
    data_port: DataPort = None,
    mesh_port: MeshPort = None,
    advertise_data_port: AdvertiseDataPort = None,
    advertise_mesh_port: AdvertiseMeshPort = None,
    gateways: Gateways = None,
    master_key: MasterKey = None,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Create the data directory of a node.

    Without --join, the node is the first one of a new cluster. With --join, the command waits up to
    30 s for the member in the token. The node listens at the address from which it reaches the
    cluster, unless you set --host. It finds this address at each start, and follows when it
    changes. The join token decides whether the node is a member or an edge, and an edge's site.

    The name of an edge must be unique in its cluster. With --replace, the edge that has the name
    is removed in the same write, and gets no further data. If it may have queued writes, the
    command warns and asks first.

    Examples:
      kvp2p init --dir ./n1 --host 10.0.0.1
      kvp2p init --dir ./n2 --join TOKEN
      kvp2p init --dir ./till-1 --join TOKEN --replace
    """
    from kvp2p.net.joining import JoinWait, next_step, parse_join_token
    from kvp2p.server.offline.data_directory import create_cluster, create_edge, create_member

    settings: dict[str, object] = {
        "host": host,
        "advertise": advertise,
        "data_port": data_port,
        "mesh_port": mesh_port,
        "advertise_data_port": advertise_data_port,
        "advertise_mesh_port": advertise_mesh_port,
        "gateways": gateways,
        "master_key": absolute_key_file(master_key),
        "store.cache_bytes_max": cache_bytes_max,
        "store.cached_namespaces": cached_namespace or None,
    }
    name = name or directory.absolute().name
    is_edge = join is not None and parse_join_token(join).is_for_edges
    if not is_edge and (replace or via is not None or cached_namespace):
        flags = "--cached-namespace needs" if cached_namespace else "--replace and --via need"
        usage(f"{flags} a token from `kvp2p join-token create --site SITE`")
    wait = JoinWait(timeout, say, asks_first=replace)
    try:
        with exiting_on_signals():
            if join is None:
                created = create_cluster(directory, name, settings)
            elif is_edge:
                create = partial(
                    create_edge, directory, name, join, settings, replaces=replace, via=via
                )
                created = _create_after_question(create, wait, name, is_confirmed=yes)
            else:
                created = create_member(directory, name, join, settings, wait=wait)
    except (KeyboardInterrupt, BaseExceptionGroup) as error:  # trio may raise it in a group
        if isinstance(error, BaseExceptionGroup) and not error.subgroup(KeyboardInterrupt):
            raise
        if not wait.may_be_admitted:
            raise KeyboardInterrupt from None
        message = "interrupted; the cluster may have admitted this machine"
        advice = f"{next_step(is_edge=is_edge)}."
        raise Failure(UNKNOWN, "outcome_unknown", message, advice) from None
    warn_of_key_beside_store(master_key, created.directory)
    document: dict[str, Any] = {
        "cluster_id": created.cluster_id.hex(),
        "account_id": created.account_id.hex(),
        "node_id": created.node_id.hex(),
        "directory": str(created.directory),
        "ca_file": str(created.ca_file),
        "console_url": created.console_url,
        "admin_token": created.admin_token or None,
    }
    lines = [
        f"cluster id   {document['cluster_id']}",
        f"account id   {document['account_id']}",
        f"node id      {document['node_id']}  ({name})",
        f"CA file      {created.ca_file}  (HTTPS clients need it; it is not secret)",
    ]
    if is_edge:
        document["console_url"] = None  # only members have the console
    else:
        lines.append(f"console      {document['console_url']}  (when the node runs)")
    if created.admin_token:
        lines.append(f"admin token  {created.admin_token}  (store it now: it is shown only once)")
    # A join cannot be undone here, and its output has no secret. So its directory stays.
    undone = undone_if_not_printed(lambda: shutil.rmtree(created.directory))
    with undone if join is None else contextlib.nullcontext():
        if as_json:
            print_json(document)
            return
        sys.stdout.write("\n".join(lines) + "\n")
    if created.missing_names:
        say(f"{advice_on_missing(created.missing_names)}.")
    say(f"Next: kvp2p serve --dir {shlex.quote(str(directory))}")


def serve(
    directory: Directory,
    host: Host = None,
    advertise: Advertise = None,
    data_port: DataPort = None,
    mesh_port: MeshPort = None,
    advertise_data_port: AdvertiseDataPort = None,
    advertise_mesh_port: AdvertiseMeshPort = None,
    gateways: Gateways = None,
    bind_namespace: BindNamespace = None,
    log_level: LogLevel = None,
    log_format: LogFormat = None,
) -> None:
    """Run a node in the foreground until SIGTERM or Ctrl-C. Options override kvp2p.toml.

    Examples:
      kvp2p serve --dir ./n1
      kvp2p serve --dir ./n1 --bind-namespace 8801=flags --bind-namespace unix:/run/texts.sock=texts
      kvp2p serve --dir ./n1 --log-format json --log-level warning
    """
    from kvp2p.runtime.config import CONFIG_FILE, load_config
    from kvp2p.server.supervisor.__main__ import replace_process
    from kvp2p.server.supervisor.main import serve as run
    from kvp2p.server.supervisor.startup_checks import is_edge

    overrides: dict[str, object] = {
        "host": host,
        "advertise": advertise,
        "data_port": data_port,
        "mesh_port": mesh_port,
        "advertise_data_port": advertise_data_port,
        "advertise_mesh_port": advertise_mesh_port,
        "gateways": gateways,
        "bind_namespaces": bind_namespace and list(map(_absolute, bind_namespace)),
        "log_level": log_level,
        "log_format": log_format,
    }
    config = load_config(directory / CONFIG_FILE, overrides)
    if is_edge(config, peeks=True):
        replace_process(config.directory, overrides)
    raise SystemExit(run(config))


def _absolute(place: str) -> str:
    """Make the path of a unix socket absolute, because the node changes its working directory."""
    kind, colon, rest = place.partition(":")
    return f"{kind}:{Path(rest).absolute()}" if colon and kind == "unix" and rest else place


def config(directory: Directory, as_json: Json = False) -> None:
    """Print all settings of a node, including defaults, as TOML.

    Example:
      kvp2p config --dir ./n1
    """
    import tomllib

    from kvp2p.runtime.config import CONFIG_FILE, dump, load_config

    text = dump(load_config(directory / CONFIG_FILE))
    sys.stdout.write(json.dumps(tomllib.loads(text), indent=2) + "\n" if as_json else text)


def encrypt(directory: Directory, master_key: MasterKey = None, as_json: Json = False) -> None:
    """Encrypt the store of a node, or replace its keys.

    The node may be running, and keeps working. Values, metadata and the log of writes are
    encrypted; the names of keys stay readable. The command can be interrupted and repeated.

    For an encrypted node, this draws a new key, encrypts everything again, and removes the old key.
    With another --master-key, it also changes the master key. Keep a copy of the master key:
    without it, the data is lost.

    The exit code is 9 while old values may still be readable on the disk. The command then says
    why. For example, a node that ran beside plain values needs a restart and a second run.

    Examples:
      (umask 077; openssl rand -hex 32 > /mnt/keys/master.key)
      kvp2p encrypt --dir ./n1 --master-key file:/mnt/keys/master.key
      kvp2p encrypt --dir ./n1
    """
    from kvp2p.server.offline.encrypt_node import encrypt_node

    try:
        with byte_progress("encrypting") as on_progress:
            done = encrypt_node(directory, absolute_key_file(master_key), on_progress=on_progress)
    except KeyboardInterrupt as error:
        raise Failure(
            INTERRUPTED,
            "interrupted",
            "interrupted; the node works, but some values may not be encrypted yet",
            "Run the command again: it continues.",
        ) from error
    warn_of_key_beside_store(master_key, directory)
    document: dict[str, object] = {
        "directory": str(directory.absolute()),
        "was_encrypted": done.was_encrypted,
        "has_remains": done.lacks_space or bool(done.old_readers),
        "needs_second_run": not done.is_finished,
    }
    if not done.is_finished:
        message = f"the encryption of {directory} is unfinished: old values may still be readable"
        raise Failure(UNFINISHED, "encryption_unfinished", message, _next_steps(done), document)
    if as_json:
        print_json(document)
    else:
        say(f"{directory} is encrypted{' with new keys' if done.was_encrypted else ''}.")


def _next_steps(done: Encrypted) -> str:
    steps = []
    if done.has_old_memory:
        steps.append("Restart the node, because its memory may have old values.")
    if done.old_readers:
        steps.append(
            "A long read protects old parts of the file, such as a backup or a view of a Replica. "
            f"Let it end (process {', '.join(map(str, done.old_readers))})."
        )
    if done.lacks_space:
        steps.append("Free some space on the disk, so that old values can be overwritten.")
    return " ".join((*steps, "Then run this command again."))


def compact(
    directory: Directory,
    drop_history: Annotated[
        bool,
        Option("--drop-history", help="Also drop this node's replaced and deleted values."),
    ] = False,
    master_key: ExaminedKey = None,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Shrink the file of a stopped node, such as after many deletes.

    Stop the node first, and all programs that read its store with kvp2p.Replica. In a cluster,
    compact one node at a time. The command writes a new file beside the old one, so the disk needs
    room for the data in use. It may be interrupted at any time.

    Deleted values stay in the history for a day, up to 64 MiB by default. --drop-history frees this
    space too. Then `kvp2p history`, `restore-key` and `undo` find no earlier versions on this node,
    so the command asks first.

    Examples:
      kvp2p compact --dir ./n1
      kvp2p compact --dir ./n1 --drop-history
    """
    from kvp2p.runtime.config import CONFIG_FILE, LOCK_FILE, STORE_DIRECTORY, load_config
    from kvp2p.store.compaction import compact_store
    from kvp2p.store.file_locks import running_supervisor
    from kvp2p.store.own_directory import examining

    with examining(directory, absolute_key_file(master_key)):
        load_config(directory / CONFIG_FILE)
        if running_supervisor(directory / LOCK_FILE) is not None:
            message = f"the node in {directory} is running; nothing was changed"
            raise Failure(REFUSED, "refused", message, "Stop it, compact it, and start it again.")
        if drop_history and not yes:
            loss = "This node can then undo no earlier write."
            confirm(f"Drop the history of {directory}? {loss}", "nothing was changed")
        with byte_progress("compacting") as on_progress:
            done = compact_store(
                directory / STORE_DIRECTORY, drops_history=drop_history, on_progress=on_progress
            )
    if as_json:
        print_json({"directory": str(directory.absolute()), **done._asdict()})
        return
    before, after, history = map(format_size, done)
    say(f"Compacted {directory} from {before} to {after}.")
    if done.history_bytes >= 1 << 20:
        say(f"Replaced and deleted values take {history} of this. --drop-history removes them.")


def deploy(
    name: Annotated[
        str | None, Argument(help="The file to print. [default: list all files]")
    ] = None,
) -> None:
    """Print a file for deployment or monitoring.

    There are files for systemd, containers, Kubernetes, Prometheus and Grafana.

    The command installs and changes nothing. The .md files say how to use the others.

    Examples:
      kvp2p deploy
      kvp2p deploy deployment.md | less
      kvp2p deploy alerts.yml > alerts.yml
    """
    if name is None:
        print_table(("NAME", "CONTENT"), FILES.items(), folds="CONTENT")
    elif name in FILES:
        sys.stdout.write(path_of(name).read_text(encoding="utf-8"))
    else:
        usage(f"unknown file '{escaped(name[:80])}'; the files are {', '.join(FILES)}")
