"""`kvp2p backup`, `restore` and `scrub`: commands for data directories on this machine.

Keeps true: only `--overwrite` replaces existing files. Long work shows its progress.
"""

from __future__ import annotations

import contextlib
import json
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from kvp2p.cli.admin.restore_sources import (
    COPIES_OBJECTS,
    ArchiveEpoch,
    ArchiveKey,
    open_backup_file,
    restore_from_archive,
    warn_of_removed_values,
)
from kvp2p.cli.admin.restored_access import WITHOUT_A_PEER, later_access_fields, say_later_access
from kvp2p.cli.options.files import file_or_dash, path_only
from kvp2p.cli.options.local_node import (
    Advertise,
    DataPort,
    Directory,
    ExaminedKey,
    Host,
    MasterKey,
    MeshPort,
    absolute_key_file,
    require_socket_version,
    warn_of_key_beside_store,
)
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Json, Yes
from kvp2p.schema.status.lost_edges import notes_after_restore
from kvp2p.schema.status.wording import counted, format_size, format_time, listed
from kvp2p.tools.failures import DAMAGED, REFUSED, Failure, usage
from kvp2p.tools.output import byte_progress, escaped, exit_code_kept, print_json, say
from kvp2p.tools.standard_streams import DASH

if TYPE_CHECKING:
    from kvp2p.server.bucket.scrub import BucketSummary
    from kvp2p.store.checks.scrub import Finding

_LOST_DAMAGE: Final = "damage was found, but could not be printed"
# Reading a damaged or truncated LMDB file can end the process with one of these signals.
_DAMAGE_SIGNALS: Final = ("SIGABRT", "SIGBUS", "SIGSEGV")  # by name: Windows has no SIGBUS
# With such damage, a repair could end the node's process.
_UNREADABLE: Final = ("file", "fact")
_CONNECT_SECONDS: Final = 10.0  # the node process may be starting; guess
_POLL_SECONDS: Final = 0.1
_REPLACE: Final = (
    "Restore a backup or, if other nodes have the data, replace this node by a new one"
)
_ALONE: Final = (
    "Write or delete each key whose row or value is lost. If the key is unknown, restore a backup, "
    "or use `kvp2p namespace delete --forever`"
)
_NOT_RUNNING: Final = (
    "the node does not run, or this user cannot reach it. If other nodes have the data, start the "
    "node and run this command again as its user. Restore a backup otherwise"
)
_WAITING: Final = (
    "no majority of the members has equal and intact data. The node keeps trying. If all members "
    f"run, none has the data. {_ALONE}"
)
_EDGE_WAITING: Final = "the edge gets no data from its cluster. It keeps trying"

DataDirectory = Annotated[
    Path, Argument(parser=path_only, metavar="DIR", help="Data directory of a node.")
]


def backup(
    directory: DataDirectory,
    file: Annotated[
        Path,
        Argument(parser=file_or_dash, metavar="FILE", help="File to write; - is stdout."),
    ],
    overwrite: Annotated[bool, Option("--overwrite", help="Replace an existing FILE.")] = False,
    master_key: ExaminedKey = None,
    as_json: Json = False,
) -> None:
    """Write a backup of a node to one file, while the node runs.

    FILE contains all data as of one moment, kvp2p.toml, and the identity and the keys of the
    node. Keep it secret: it is enough to read every value and to pose as the node. FILE appears
    only when it is complete. It is a tar archive with a manifest and digests.

    A node that is catching up or is being repaired has no consistent state to copy. The command
    waits 5 s for one, and then fails with exit code 3.

    Values that are in a bucket stay there: FILE has only their keys. So it can be restored
    completely only within the time of `kvp2p bucket set --keep`. The command prints this limit.

    With -, the backup goes to stdout and needs no disk space. The store is then read twice. A
    slow reader makes the file of a busy node grow.

    Examples:
      kvp2p backup ./n1 n1-monday.backup
      kvp2p backup ./n1 /mnt/backups/n1 --overwrite
      kvp2p backup ./n1 - | ssh vault 'umask 077; cat > n1.backup'
    """
    from kvp2p.server.offline.backup import make_backup, stream_backup
    from kvp2p.store.own_directory import examining

    if file == DASH and as_json:
        usage("--json and the backup cannot both go to stdout; remove --json, or name a file")
    if file == DASH and sys.stdout.isatty():
        usage(
            "stdout is a terminal, and a backup is binary and secret; redirect it, or name a file"
        )
    stdout = sys.stdout.buffer  # a progress bar replaces sys.stdout
    with (
        examining(directory, absolute_key_file(master_key)),
        byte_progress("copying") as on_progress,
    ):
        if file == DASH:
            # Unlike other output, a backup is a failure if its reader leaves early.
            with exit_code_kept(REFUSED, "the backup is incomplete"):
                made = stream_backup(directory, stdout, on_progress=on_progress)
        else:
            made = make_backup(directory, file, overwrites=overwrite, on_progress=on_progress)
    if made.manifest.values_kept_until_ms:
        until = format_time(made.manifest.values_kept_until_ms)
        say(
            "The backup lacks the values that are in the bucket. It can be restored with them "
            f"until {until}, unless you confirm a shorter `kvp2p bucket set --keep`."
        )
    if as_json:
        print_json({"file": str(made.file), "bytes": made.file_bytes, **made.manifest.document()})
        return
    place = "to stdout" if file == DASH else made.file
    node = made.manifest
    say(f"Wrote {place}: node {node.name} ({node.node_id}), {format_size(made.file_bytes)}.")
    say("Keep it secret: it contains all data and the keys of the node.")


def restore(
    source: Annotated[
        str,
        Argument(
            metavar="URL|FILE", help="An archive, or a file that `kvp2p backup` made; - is stdin."
        ),
    ],
    directory: Annotated[
        Path | None, Argument(parser=path_only, metavar="DIR", help="New or empty directory.")
    ] = None,
    key: ArchiveKey = None,
    at: Annotated[
        str | None,
        Option(metavar="TIME", help="Such as '2 hours ago'. [default: the last write]"),
    ] = None,
    epoch: ArchiveEpoch = None,
    no_archive: Annotated[
        bool, Option("--no-archive", help="The new cluster uploads nothing: for a rehearsal.")
    ] = False,
    name: Annotated[
        str | None, Option(help="Name of the node. [default: name of the directory]")
    ] = None,
    host: Host = None,
    advertise: Advertise = None,
    data_port: DataPort = None,
    mesh_port: MeshPort = None,
    lead_alone: Annotated[
        bool,
        Option(
            "--lead-alone",
            help="Lead without waiting for another member. May lose writes: see above.",
        ),
    ] = False,
    revive: Annotated[
        list[str] | None,
        Option(metavar="ID", help="Keep a token or trust rule that was revoked later. Repeatable."),
    ] = None,
    master_key: MasterKey = None,
    is_dry_run: Annotated[
        bool, Option("--dry-run", help="Only check a backup, in TMPDIR. Needs no DIR.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Create a data directory from an archive or a backup file.

    From an archive, the node is the first member of a new epoch, with the tokens and namespaces
    of the original. It cannot disturb the original if that still runs. Other members join it
    with new join tokens, and edges follow after `kvp2p edge adopt`. The credentials of the bucket
    come from the environment. If the restore is interrupted, the same command continues it.

    Tokens and trust rules that were revoked after the restored time stay revoked. The command
    lists them, and the machines that were removed later. It asks if it cannot read all of that.

    From a backup, the node has the id and the settings of the original node.
    The original node must not run any more. The restored node cannot lead until it has copied the
    newer writes of another member.

    WARNING: with --lead-alone, the node starts a new epoch and leads at once. It gets no newer
    writes from other members. Use it only if there is no other member. It knows later
    revocations only from the archive, if the cluster had one.

    Examples:
      kvp2p restore s3://bucket/kv ./n1 --key file:archive.key --host 10.0.0.1
      kvp2p restore s3://bucket/kv ./n1 --key file:archive.key --at 2026-03-01T12:30Z
      kvp2p restore n1-monday.backup ./n1
      kvp2p restore n1-monday.backup --dry-run
      kvp2p restore --lead-alone n1-monday.backup ./n1
      gunzip < n1.backup.gz | kvp2p restore - ./n1
    """
    places = {"host": host, "advertise": advertise, "data_port": data_port, "mesh_port": mesh_port}
    master_key = absolute_key_file(master_key)
    if "://" in source:
        if is_dry_run or directory is None:
            usage("an archive needs a DIR, and has no --dry-run; `kvp2p archive verify` checks it")
        if lead_alone:
            usage("a node that is restored from an archive always leads; remove --lead-alone")
        settings = {**places, "master_key": master_key}
        name = name or directory.absolute().name
        restore_from_archive(
            source,
            key,
            at,
            epoch,
            directory,
            name,
            settings,
            archives=not no_archive,
            revived=revive or (),
            yes=yes,
            as_json=as_json,
        )
        warn_of_key_beside_store(master_key, directory)
        return
    options = {"key": key, "at": at, "epoch": epoch, "no_archive": no_archive or None, "name": name}
    for option, given in (options | places).items():
        if given is not None:
            flag = "--" + option.replace("_", "-")
            usage(f"{flag} is only for an archive, whose URL begins like s3:// or file://")
    if revive and not lead_alone:
        usage("--revive is only for an archive, or for a backup with --lead-alone")
    if is_dry_run:
        if directory is not None or lead_alone:
            usage("--dry-run checks only the backup; leave out DIR and --lead-alone")
        _check_backup(file_or_dash(source), master_key, as_json)
    elif directory is None:
        usage("DIR is missing; name a new or empty directory, or add --dry-run")
    else:
        _restore_backup(
            file_or_dash(source), directory, master_key, lead_alone, revive or [], as_json
        )


def _check_backup(file: Path, master_key: str | None, as_json: bool) -> None:
    """Take each step of a restore, but leave no second copy of the node that could be started."""
    from kvp2p.server.offline.restore_backup import open_backup

    with open_backup_file(file) as source, byte_progress("checking") as on_progress:
        replica, manifest = open_backup(source, master_key=master_key, on_progress=on_progress)
    replica.close()
    warn_of_removed_values(manifest)
    if as_json:
        print_json({"dry_run": True, **manifest.document()})
        return
    say(f"The backup can be restored: node {manifest.name}, as of {manifest.made_at}.")


def _restore_backup(
    file: Path,
    directory: Path,
    master_key: str | None,
    lead_alone: bool,
    revived: list[str],
    as_json: bool,
) -> None:
    from kvp2p.server.offline.restore_backup import restore_backup

    with open_backup_file(file) as source, byte_progress("restoring") as on_progress:
        made = restore_backup(
            source,
            directory,
            leads_alone=lead_alone,
            revived=revived,
            master_key=master_key,
            on_progress=on_progress,
        )
    manifest = made.manifest
    warn_of_key_beside_store(master_key, directory)
    warn_of_removed_values(manifest)
    if manifest.values_kept_until_ms and lead_alone:
        say(COPIES_OBJECTS)
    if made.stopped_archive:
        say(
            f"The node does not continue the archive in {made.stopped_archive}, which may have "
            "newer writes than this backup. For an archive of its own, run `kvp2p archive start`."
        )
    for note in notes_after_restore(made.queuing_edges):
        say(note)
    if made.access is not None:
        say_later_access(made.access, directory, is_backup=True)
    elif made.is_marked:
        say(WITHOUT_A_PEER)
    if as_json:
        print_json(
            {
                "directory": str(made.directory),
                "waits_for_a_peer": made.is_marked,
                **manifest.document(),
                **(later_access_fields(made.access) if made.access else {}),
            }
        )
        return
    say(
        f"Restored {made.directory}: node {manifest.name} ({manifest.node_id}) as of "
        f"{manifest.made_at}."
    )
    if made.is_marked and not manifest.other_members:
        say(
            "The cluster had no other member when the backup was made. If it still has none, "
            "the node will refuse writes: remove the directory, and restore again with "
            "--lead-alone."
        )
    elif made.is_marked:
        say("The node cannot lead until it has caught up with another member.")
    elif made.is_edge:
        say("It is an edge. It fetches the newer writes as soon as it reaches its cluster.")
    say(f"Make sure that the original {manifest.name} does not run: this is the same node.")
    say(f"Next: kvp2p serve --dir {shlex.quote(str(directory))}")


def scrub(
    directory: Directory,
    mib_per_second: Annotated[int, Option(min=0, help="Reading speed; 0 for no limit.")] = 16,
    consistent: Annotated[
        bool,
        Option(
            "--consistent", help="Also check the totals of namespaces that are being written to."
        ),
    ] = False,
    checks_bucket: Annotated[
        bool, Option("--bucket", help="Also check the values that are in the bucket.")
    ] = False,
    master_key: ExaminedKey = None,
    as_json: Json = False,
) -> None:
    """Check the store of a node for damage.

    The node may be running. This reads all rows, chunks, indexes and log entries, and checks that
    they match their digests and each other. Damage is printed with namespace and key, and the exit
    code is 1. A running node then repairs its store from other members, and it is checked again.

    Totals of a namespace are not checked if the node writes to it at the same time. --consistent
    checks them too, in one long transaction. Until this transaction ends, the node's file grows.

    --bucket needs a member whose store is current and sound, and the credentials of the bucket in
    the environment. It downloads the object of each key, and prints the keys whose objects are
    missing or damaged. It also counts the orphans: objects that no key names, such as replaced
    values. They are no damage, and sweeps remove them. --json lists the first 1000.

    Examples:
      kvp2p scrub --dir ./n1
      kvp2p scrub --dir ./n1 --bucket --mib-per-second 0
      kvp2p scrub --dir ./n1 --mib-per-second 4 --json
    """
    from kvp2p.runtime.config import CONFIG_FILE, STORE_DIRECTORY, load_config
    from kvp2p.store.own_directory import examining

    store = directory / STORE_DIRECTORY
    rate = mib_per_second << 20
    key = absolute_key_file(master_key)
    with examining(directory, key):
        load_config(directory / CONFIG_FILE)
        arguments = [str(store), str(rate), "consistent" if consistent else "slices", key or ""]
        found, summary = _check(arguments, prints=not as_json)
        if not as_json:
            _say_summary(summary)
        repair = _repair(directory, arguments, found) if found else None
        if checks_bucket and found:
            summary["bucket"] = None
            say("The bucket was not checked. Run the command again when the store is sound.")
        elif checks_bucket:
            found, summary["bucket"] = _check_bucket(store, rate, prints=not as_json)
            summary["damaged"] = summary["bucket"].damaged
    if as_json:
        with exit_code_kept(DAMAGED if found else 0, _LOST_DAMAGE):
            print_json({"damage": found, **summary, "repair": repair})
    elif repair is not None:
        say(repair["message"])
    if found:
        raise SystemExit(DAMAGED)


def _check(arguments: list[str], *, prints: bool) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Check a store once. Return the damage and the summary."""
    found: list[dict[str, Any]] = []
    done: dict[str, Any] | None = None
    with byte_progress("scrubbing") as on_progress:
        for told in _scrubbed(arguments):
            if "error" in told:
                raise Failure(REFUSED, "refused", told["error"], "")
            if "damage" in told:
                found.append(told["damage"])
                if prints:
                    _print_damage(told["damage"])
            elif "progress" in told:
                on_progress(told["progress"]["bytes_seen"], told["progress"]["bytes_total"])
            done = told.get("done", done)
    summary = done or {"damaged": len(found), "rows": None, "positions": None, "not_compared": []}
    return found, summary


def _check_bucket(
    path: Path, bytes_per_second: int, *, prints: bool
) -> tuple[list[dict[str, Any]], BucketSummary]:
    """Check the objects of a sound store. Return the damage and the summary."""
    from kvp2p.server.bucket.scrub import BucketScrub
    from kvp2p.store.lmdb_store import LmdbStore

    found: list[dict[str, Any]] = []

    def on_found(finding: Finding) -> None:
        found.append(finding.document())
        if prints:
            _print_damage(found[-1])

    with LmdbStore.open(path, readonly=True) as store, byte_progress("downloading") as on_progress:
        summary = BucketScrub(store, bytes_per_second).run(on_found, on_progress)
    if prints:
        _say_bucket_summary(summary)
    return found, summary


def _say_bucket_summary(summary: BucketSummary) -> None:
    read = f"{counted(summary.objects, 'object')} ({format_size(summary.bytes)}) in {summary.url}"
    if summary.damaged:
        say(
            f"{read}: {summary.damaged} missing or damaged. Restore them in the object store, or "
            "write or delete their keys."
        )
    else:
        say(f"{read}: no damage found.")
    if summary.orphans:
        orphans = f"{counted(summary.orphans, 'orphan')} ({format_size(summary.orphan_bytes)})"
        say(f"{orphans}. Sweeps remove such objects when their time to keep is over.")
    if summary.other_folders:
        say(
            f"Other epochs have folders that this one never sweeps: {listed(summary.other_folders)}"
        )


def _repair(directory: Path, arguments: list[str], found: list[dict[str, Any]]) -> dict[str, Any]:
    """Let the node repair its store, and check the store again. Return the field `repair`."""
    import trio

    from kvp2p.runtime import log_output
    from kvp2p.runtime.config import LOCK_FILE, STORE_DIRECTORY
    from kvp2p.store.checks.damage_flag import damaged_transaction
    from kvp2p.store.file_locks import running_supervisor

    log_output.configure("error", "console", "scrub")
    if any(damage["what"] in _UNREADABLE for damage in found):
        rows = 0
        problem = f"the file cannot be read. {_REPLACE}"
    else:
        store = directory / STORE_DIRECTORY
        lock = directory / LOCK_FILE
        while (is_running := running_supervisor(lock) is not None) and damaged_transaction(store):
            time.sleep(_POLL_SECONDS)  # the node process restarts, and salvages the store
        require_socket_version(directory)
        # The path of a socket is limited to 107 bytes, so use a relative path.
        with contextlib.chdir(directory):
            rows, problem = trio.run(_wait_for_repair) if is_running else (0, _NOT_RUNNING)
        if not (left := _check(arguments, prints=False)[1]["damaged"]):
            # The salvage was enough, and it needs no other member.
            problem = "" if "no other member" in problem else problem
        elif not problem:
            problem = f"damage is left in {counted(left, 'place')}. {_REPLACE}"
    message = (
        f"Not repaired: {problem}."
        if problem
        else f"Repaired: the node has taken {counted(rows, 'row')} from its peers, and a second "
        "check has found no damage. Check the disk."
    )
    return {"is_repaired": not problem, "rows": rows, "message": message}


async def _wait_for_repair() -> tuple[int, str]:
    """Return the number of repaired rows, and why the repair is unfinished ("" if it is done)."""
    import trio

    from kvp2p.core.data.operations import Ending
    from kvp2p.core.errors import NodeUnavailable
    from kvp2p.core.limits import WRITE_DEADLINE_MS
    from kvp2p.runtime.config import SOCKET_FILE
    from kvp2p.runtime.ipc.messages import LocalRepair
    from kvp2p.runtime.ipc.node_client import NodeClient

    async def follow(node: NodeClient) -> tuple[int, str]:
        before = json.loads(await node.query("status"))
        outcome = await node.admin_command(LocalRepair, WRITE_DEADLINE_MS)
        if outcome.ending is not Ending.ACKED:
            return 0, f"{outcome.message}. {_ALONE}"
        status: dict[str, Any] = {"repair": "running"}
        while status["repair"] == "running":
            await trio.sleep(_POLL_SECONDS)
            status = json.loads(await node.query("status"))
        rows = status["repaired_rows"] - before["repaired_rows"]
        waiting = _EDGE_WAITING if status["role"] == "edge" else _WAITING
        return rows, waiting if status["repair"] == "waiting" else ""

    result = 0, _NOT_RUNNING
    async with trio.open_nursery() as nursery:
        node = NodeClient(SOCKET_FILE, "scrub")
        await nursery.start(node.run)
        with trio.move_on_after(_CONNECT_SECONDS):
            await node.wait_connected()
        with contextlib.suppress(NodeUnavailable):
            result = await follow(node) if node.connected else result
        nursery.cancel_scope.cancel()
    return result


def _scrubbed(arguments: list[str]) -> Iterator[dict[str, Any]]:
    """Run the check in a separate process. If the check crashes, report the file as damaged."""
    command = [sys.executable, "-P", "-m", "kvp2p.store.checks.scrub", *arguments]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            for line in process.stdout:
                yield json.loads(line)
            complaint = process.stderr.read().strip()
            status = process.wait()
        except BaseException:
            process.kill()
            raise
    how = signal.Signals(-status).name if status < 0 else f"status {status}"
    if -status in [signal.Signals[name].value for name in _DAMAGE_SIGNALS]:
        message = f"the file is truncated or has damaged pages: reading it ended with {how}"
        damage = {"what": "file", "namespace": None, "title": "", "key": None, "message": message}
        yield {"damage": damage}
    elif status:
        raise Failure(
            REFUSED,
            "interrupted",
            f"the check was ended by {how} before it was complete. {complaint}".strip(),
            "",
        )


def _print_damage(damage: dict[str, Any]) -> None:
    place = [] if damage["namespace"] is None else [escaped(damage["title"] or damage["namespace"])]
    place += [] if damage["key"] is None else [escaped(damage["key"])]
    with exit_code_kept(DAMAGED, _LOST_DAMAGE):
        sys.stdout.write(f"{damage['what']}\t{'/'.join(place) or '-'}\t{damage['message']}\n")


def _say_summary(summary: dict[str, Any]) -> None:
    if skipped := len(summary["not_compared"]):
        what = "1 namespace was" if skipped == 1 else f"{skipped} namespaces were"
        say(
            f"{what} not checked completely, because the node was writing. "
            "--consistent checks everything."
        )
    read = (
        ""
        if summary["rows"] is None
        else f"{summary['rows']} rows and {summary['positions']} log entries: "
    )
    count = summary["damaged"]
    if not count:
        say(f"{read}no damage found.")
    else:
        say(f"{read}damage in {counted(count, 'place')}.")
