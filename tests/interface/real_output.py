"""What only a running cluster shows: the JSON of commands, labels of metrics, and the audit log.

Each command with --json runs once or more, in this process, against two members and an edge.
Where a command prints a declared type, its facts come from that type. So they do not depend on
which optional fields and lists the cluster has at that moment.
"""

import json
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import msgspec

from kvp2p.cli.main import main
from kvp2p.http.api.metrics import parse_sample
from kvp2p.testing import LocalCluster
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.http.api.sign_in.rig import signer
from tests.interface.facts import Facts
from tests.interface.json_schemas import add_result, json_type
from tests.programs import KVP2P, running_program
from tests.system.edges.rig import EdgeCluster, edge_cluster, rejected_write
from tests.tools.bulk.cloudflare_stand_in import SOURCE_ID, running_stand_in
from tests.waiting import wait_until

_TYPE_FIELD: Final = "$type"
_OPEN_FIELDS: Final = ("metadata", "headers", "files")  # the names inside them are data
_LABELS_WITH_FIXED_VALUES: Final = ("lane", "le", "state")
_SETTINGS: Final = {"audit.keys": "writes", "replication.first_contact_ms": 500}


class Recorder:
    """Runs commands at the node `asked`, and collects the `facts` of their JSON."""

    asked: Node

    def __init__(self) -> None:
        self.facts = Facts()
        self._types: dict[str, type] = {}

    def run(self, command: str, arguments: str = "", *, status: int = 0, **variables: str) -> Any:
        """Run a command with --json, and return its last document."""
        words = ["kvp2p", *command.split(), *shlex.split(arguments)]
        words += [] if command == "export" else ["--json"]  # an export is always JSON
        with (
            patch.object(sys, "argv", words),
            patch.dict(os.environ, self.asked.environment, **variables),
            patch("kvp2p.tools.output.to_builtins", self._with_type),
        ):
            ended, text, remarks = _run_main()
        assert ended == status, f"{shlex.join(words)} has ended with {ended}: {remarks}"
        is_lines = text.startswith('{"')  # a single document is indented
        documents = [json.loads(part) for part in (text.splitlines() if is_lines else [text])]
        for document in documents:
            self.add(document, f"kvp2p {command} --json")
        return documents[-1]

    def _with_type(self, declared: msgspec.Struct) -> dict[str, Any]:
        self._types[type(declared).__name__] = type(declared)
        return {**msgspec.to_builtins(declared), _TYPE_FIELD: type(declared).__name__}

    def add(self, value: object, *path: str) -> None:
        """Add the facts of a JSON value. A null says nothing about the type of a field."""
        if isinstance(value, dict) and _TYPE_FIELD in value:
            add_result(self.facts, self._types[value[_TYPE_FIELD]], *path)
            return
        is_open = value is None or path[-1] in _OPEN_FIELDS
        subject = self.facts.add(*path, returns=None if is_open else [json_type(value)])
        if isinstance(value, dict) and not is_open:
            for name, field in value.items():
                self.add(field, subject, name)
        for item in value if isinstance(value, list) and not is_open else ():
            self.add(item, subject, "each")

    def add_labels(self, node: Node) -> None:
        """Add the labels in the metrics of a node."""
        for line in node.ask("GET", "/metrics").body.decode().splitlines():
            if not line.startswith("#"):
                name, labels = parse_sample(line.rpartition(" ")[0])
                for label, value in labels.items():
                    fixed = [value] if label in _LABELS_WITH_FIXED_VALUES else None
                    self.facts.add(f"metric {name}", f"label {label}", values=fixed)


def _run_main() -> tuple[object, str, str]:
    """Run the command line. Return its exit code, and what it wrote to the descriptors 1 and 2."""
    status: object = 0
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        originals = os.dup(1), os.dup(2)
        os.dup2(out.fileno(), 1)
        os.dup2(err.fileno(), 2)
        try:
            main()
        except SystemExit as ended:
            status = ended.code or 0
        finally:
            for descriptor, original in enumerate(originals, 1):
                os.dup2(original, descriptor)
                os.close(original)
        out.seek(0)
        err.seek(0)
        return status, out.read(), err.read()


def real_output() -> Facts:
    """Run a cluster, and return the facts of its output."""
    with (
        tempfile.TemporaryDirectory(prefix="kvp2p-") as name,
        patch.object(tempfile, "tempdir", name),  # `undo` leaves files there
        edge_cluster(_SETTINGS) as cluster,
    ):
        recorder, folder = Recorder(), Path(name)
        recorder.asked = cluster.member
        _use_keys(recorder, folder)
        _use_namespaces_and_tokens(recorder)
        _sign_in(recorder, folder)
        _use_object_stores(recorder, folder)
        _use_directories(recorder, folder)
        _use_edges(recorder, cluster, folder)
        _lose_the_leader(recorder, cluster, folder)
        _use_local_cluster(recorder, folder)
        for line in (cluster.member.directory / "audit.log").read_text().splitlines():
            recorder.add(json.loads(line), "audit log")
    return recorder.facts


def _use_keys(recorder: Recorder, folder: Path) -> None:
    run = recorder.run
    attributes = "--metadata 1 --content-type text/plain --expires-in 3600"
    first = run("put", f"menu tea green {attributes} --wait")["version"]
    (folder / "binary").write_bytes(b"\xff")
    run("put", f"menu binary --file {folder}/binary")
    for key in ("tea", "binary"):
        run("get", f"menu {key}")
    run("get", "menu missing", status=1)
    run("list", "menu")
    run("list", "menu --limit 1")
    run("wait", "menu")
    _watch(recorder, events=3)
    run("export", "menu")
    run("delete", "menu tea --wait")
    wait_until(lambda: "by" in run("history", "menu tea")["versions"][0])
    run("restore-key", f"menu tea {first}")
    (folder / "keys.json").write_text('[{"key": "new", "value": "1"}]')
    for option in ("--dry-run", "--yes --wait"):
        run("import", f"menu {folder}/keys.json --replace {option}")
        run("delete", f"menu --prefix new {option}")
    for option in ("--dry-run", "--yes"):
        run("undo", f"menu --to {first} {option}")
    with running_stand_in() as cloudflare:
        source = f"--from-cloudflare {SOURCE_ID} --prefix moved/"
        run("import", f"menu {source} --replace", status=0, **cloudflare.variables)
    (folder / "config").mkdir()
    (folder / "config/app.conf").touch()
    rollout = f"{folder}/config --stage secrets --bake 0 --check"
    for options, status in (("", 8), ("--repair", 9)):
        run("rollout", f"{rollout} 'test $KVP2P_PHASE = waiting' {options}", status=status)
    run("rollout", "--status --stage secrets")
    run("rollout", f"{rollout} true --continue")


def _watch(recorder: Recorder, events: int) -> None:
    """Read the first lines of a watch. It has no end, so it needs a process."""
    variables = os.environ | recorder.asked.environment
    with running_program([*KVP2P, "watch", "menu"], stdout=subprocess.PIPE, env=variables) as watch:
        assert watch.stdout is not None
        for _ in range(events):
            recorder.add(json.loads(watch.stdout.readline()), "kvp2p watch --json")


def _use_namespaces_and_tokens(recorder: Recorder) -> None:
    run = recorder.run
    run("namespace create", "flags")
    run("namespace rename", "flags flags --yes")
    run("namespace set-flags", "flags on")
    run("namespace quota", "flags --keys 5 --bytes 1MB")
    run("namespace list")
    run("namespace keep-deleted")
    run("namespace delete", "flags --yes")
    run("namespace list", "--deleted")
    run("namespace undelete", "flags")
    run("namespace delete", "flags --yes --forever")
    run("account create", "shop")
    run("account quota", "shop --keys 5")
    run("account list")
    run("token url", "menu")
    run("token url", "menu --key tea")
    parent = run("token create", "parent -p admin")
    child = run("token create", f"child -p read --token {parent['token']}")
    run("token grant", f"{child['id']} --write menu --write-prefix menu=own/")
    run("token list")
    run("access")
    for option in ("--keep-children", "--with-children"):
        run("token revoke", f"{parent['id']} {option}")
    run("token recover", f"--dir {recorder.asked.directory}")
    join_token = run("join-token create")
    run("join-token list")
    run("join-token revoke", join_token["id"])
    run("cluster ca")
    run("cluster idempotency")
    run("cluster finalize", "--yes")
    run("cluster rotate-ca", "--yes")


def _sign_in(recorder: Recorder, folder: Path) -> None:
    run, state = recorder.run, str(folder / "state")
    (folder / "keys.jwks").write_text(signer().key_set)
    (folder / "jwt").write_text(signer().sign("kvp2p"))
    rule = f"--issuer {signer().issuer} --audience kvp2p --claim sub=job --read menu"
    run("trust add", f"job {rule} --jwks-file {folder}/keys.jwks")
    run("login", f"job --jwt-file {folder}/jwt", status=0, XDG_STATE_HOME=state)
    run("token print", status=0, XDG_STATE_HOME=state, KVP2P_TOKEN="")
    run("logout", status=0, XDG_STATE_HOME=state)
    run("login", f"job --jwt-file {folder}/jwt", status=0, XDG_STATE_HOME=state)
    run("trust sign-out", "job")
    run("trust list")
    run("trust set-keys", f"job {folder}/keys.jwks")
    run("trust remove", "job --yes")


def _use_object_stores(recorder: Recorder, folder: Path) -> None:
    run, key = recorder.run, f"--key file:{folder}/archive.key"
    run("bucket set", (folder / "bucket").as_uri())
    run("namespace set-storage", "secrets bucket")
    run("bucket status")
    run("scrub", f"--dir {recorder.asked.directory} --bucket")
    run("archive start", f"{(folder / 'archive').as_uri()} {key}")
    run("archive status")
    run("archive verify", key)
    run("archive stop", "--yes")
    run("restore", f"{(folder / 'archive').as_uri()} {folder}/from-archive {key}")


def _use_directories(recorder: Recorder, folder: Path) -> None:
    run = recorder.run
    run("backup", f"{recorder.asked.directory} {folder}/backup")
    run("restore", f"{folder}/backup {folder}/from-backup")
    data_port, mesh_port = choose_ports(2)
    run("init", f"--dir {folder}/new --data-port {data_port} --mesh-port {mesh_port}")
    run("config", f"--dir {folder}/new")
    run("compact", f"--dir {folder}/new")
    (folder / "master.key").touch(0o600)
    (folder / "master.key").write_text("ab" * 32)
    run("encrypt", f"--dir {folder}/new --master-key file:{folder}/master.key")


def _use_edges(recorder: Recorder, cluster: EdgeCluster, folder: Path) -> None:
    run = recorder.run
    run("site set", "shop --read 'menu*' --write unknown --queue menu")
    edge = cluster.join_edge("till", site="shop")
    at_edge = f"--url {edge.url} --token {edge.token}"
    run("status", at_edge)
    run("put", f"menu sale 1 --queue {at_edge}")
    run("delete", f"menu sale --queue {at_edge}")
    run("outbox retry", f"{rejected_write(edge, 'absent')} {at_edge}")
    run("outbox drop", f"{rejected_write(edge, 'absent')} --yes {at_edge}")
    run("outbox list", at_edge)
    run("outbox export", at_edge)
    (folder / "outbox.json").write_text(
        edge.command("outbox", "export", "--state", "unknown").stdout
    )
    run("outbox import", f"till {folder}/outbox.json")
    run("edge set", "till --forget-after 3600")
    run("edge list")
    run("site grant", "shop --read other")
    run("site list")
    wait_until(lambda: b"kvp2p_cluster_edges{" in cluster.member.ask("GET", "/metrics").body)
    recorder.add_labels(cluster.member)
    recorder.add_labels(edge)
    (folder / "sites.toml").write_text('[sites.shop]\nread = ["menu"]\n')
    run("site import", f"{folder}/sites.toml --yes")
    run("edge rewind", "--yes")
    run("edge adopt", "--yes")
    run("edge remove", "till --yes")
    assert edge.stop() == 0
    run("site remove", "shop --yes")


def _lose_the_leader(recorder: Recorder, cluster: EdgeCluster, folder: Path) -> None:
    """Let n1 take a write that n2 lacks, and then force n2 to lead."""
    run, first = recorder.run, cluster.member
    second = cluster.add_member()
    run("member list")
    run("leader voters", "n1")
    run("leader acknowledge")
    # With n1 as the named voter, n2 would later hand over by itself, and race with `leader move`.
    first.administer("PUT", "settings", voters=1)
    cluster.wait_until_current()
    assert second.stop() == 0
    run("put", "menu lost 1")
    assert first.stop() == 0
    second.start()
    recorder.asked = second
    run("leader force", "n2 --yes")
    first.start()
    wait_until(lambda: bool(first.status()["other_epochs"] and second.status()["other_epochs"]))
    run("status", status=1)
    run("leader rejoin", "n1 --with n2 --yes")
    run("leader journal")
    run("leader journal", f"--export {folder}/lost")
    run("leader journal", "n1 --discard --yes")
    wait_until(lambda: any(peer["covered"] for peer in second.status()["peers"]))
    wait_until(lambda: first.status()["takes_writes"])
    run("leader move", "n1")
    run("member remove", "n2 --yes")


def _use_local_cluster(recorder: Recorder, folder: Path) -> None:
    def run(command: str, arguments: str = "") -> list[tuple[str, list[str]]]:
        nodes = recorder.run(f"local {command}", f"--dir {folder}/local {arguments}")["nodes"]
        return [(node["state"], node["faults"]) for node in nodes]

    run("start", f"--members 1 --set log_level=warning --owner {os.getpid()}")
    run("add-member")
    run("add-edge", "--read menu")
    run("wait-until-current", "e1")
    run("restart", "n2")
    run("fill-disk", "leader")
    run("shift-clock", "n2 --seconds -5")
    run("delay", "n2 e1 --ms 1")
    run("throttle", "e1 --kbps 32")
    run("partition", "e1 --direction in")
    run("pause", "n2")
    run("kill", "e1")
    assert run("status") == [
        ("leader", ["fill-disk"]),
        ("paused", ["delay", "shift-clock"]),
        ("stopped", ["partition", "delay", "throttle"]),
    ]
    assert run("heal") == [("leader", []), ("follower", []), ("edge", [])]
    LocalCluster(directory=folder / "local").stop()
