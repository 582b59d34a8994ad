"""`kvp2p import --format`: the dumps of Consul and etcd, and the files of flagd.

The long tests run the real servers, which micromamba installs from conda-forge.
"""

import json
import os
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvp2p.testing.ports import choose_ports
from scripts.programs.third_party.installing import STORES, installed
from tests.cli.conftest import CLOCK
from tests.programs import output_of, run_program, running_program

Run = Callable[..., Any]
Node = Any

VALUES = {
    "app/": b"",
    "app/binary": b"\x00\xff",
    "app/empty": b"",
    "app/größe": b"x",
    "app/port": b"8080",
}
CONSUL = [{"key": "app/port", "flags": 0, "value": "ODA4MA=="}]
HEADER = {"header": {"revision": "5"}}  # as etcd's HTTP API writes it
PORT = {"key": "YXBwL3BvcnQ=", "version": "1", "value": "ODA4MA=="}
ETCD = HEADER | {"kvs": [PORT, {"key": "bG9jaw==", "lease": "75878"}], "count": "2"}


def flagd_file(**shared: object) -> dict[str, Any]:
    """Return a file whose flag uses the shared rule `staff`."""
    rule = {"if": [{"$ref": "staff"}, "on"]}
    flag = {"state": "ENABLED", "variants": {"on": True}, "targeting": rule, "metadata": {"v": 2}}
    return {"flags": {"new": flag}, "$evaluators": shared, "metadata": {"team": "shop", "v": 1}}


DOUBLING = {f"r{level}": [{"$ref": f"r{level + 1}"}] * 2 for level in range(40)}


def imported(kvp2p: Run, dump: object, options: str = "") -> Any:
    raw = dump if isinstance(dump, bytes) else json.dumps(dump).encode()
    return kvp2p("import", "settings", "-", *options.split(), stdin=raw)


def stored(node: Node) -> dict[str, bytes]:
    return {key.decode(): value for key, (value, _) in node.values.items()}


def test_flag_of_flagd_gets_its_shared_rules_and_metadata(kvp2p: Run, node: Node) -> None:
    file = flagd_file(staff={"!": {"$ref": "guest"}}, guest={"var": "guest"})
    assert imported(kvp2p, file | {"$schema": "flags.json"}, "--format flagd").status == 0
    assert json.loads(stored(node)["new"]) == file["flags"]["new"] | {
        "targeting": {"if": [{"!": {"var": "guest"}}, "on"]},
        "metadata": {"team": "shop", "v": 2},
    }


def test_unknown_field_is_ignored_if_it_is_marked_as_ignorable(kvp2p: Run, node: Node) -> None:
    assert imported(kvp2p, [{"key": "k", "value": "v", "written_at?": 1}]).status == 0
    assert stored(node) == {"k": b"v"}


def test_env_file_has_the_values_that_a_shell_reads(kvp2p: Run, node: Node) -> None:
    file = r"""
        # a comment
        export PLAIN=größe#1 # another
        EMPTY=
        BLANK= # nothing
        URL=postgres://u:p@h/db?ssl=1
        LITERAL='C:\new # $HOME "x"'
        ESCAPED="\"a\" \$HOME \d \\"
        LINES="one
    two"
        PLAIN_TOO=1
        PLAIN_TOO=2"""
    result = imported(kvp2p, file.encode(), "--format env")
    shown = output_of(["sh", "-ac", f"{file}\nenv -0 -u PWD -u SHLVL -u _"], env={})
    variables = (line.partition("=") for line in shown.split("\0")[:-1])
    assert stored(node) == {name: value.encode() for name, _, value in variables}
    assert (len(stored(node)), "Warning" in result.err) == (8, False)


def test_env_file_gets_its_prefix_and_expands_nothing(kvp2p: Run, node: Node) -> None:
    file = "\ufeffA = two words \r\nB=\"1\\n2\"\r\nC='${HOME}'\r\n"
    imported(kvp2p, file.encode(), "--format env --prefix env/")
    assert stored(node) == {"env/A": b"two words", "env/B": b"1\n2", "env/C": b"${HOME}"}


def test_value_of_consul_is_decoded(kvp2p: Run, node: Node) -> None:
    assert imported(kvp2p, CONSUL, "--format consul").status == 0
    assert node.values == {b"app/port": (b"8080", None)}


@pytest.mark.parametrize(
    ("leases", "more", "expiries"),
    [("skip", {}, {}), ("keep", {"lock": b""}, {}), ("90", {"lock": b""}, {b"lock": CLOCK + 90})],
)
def test_key_with_a_lease_is_skipped_kept_or_expires(
    kvp2p: Run, node: Node, leases: str, more: dict[str, bytes], expiries: dict[bytes, int]
) -> None:
    assert imported(kvp2p, ETCD, f"--format etcd --leases {leases}").status == 0
    assert (stored(node), node.expiries) == ({"app/port": b"8080"} | more, expiries)


@pytest.mark.long
@pytest.mark.parametrize(
    ("dump", "options", "message"),
    [
        (CONSUL, "", "use --format consul"),
        (flagd_file(), "", "use --format flagd"),
        (flagd_file(), "--format flagd", "has no rule 'staff'"),
        (flagd_file(staff={"$ref": "staff"}), "--format flagd", "leads to itself"),
        (flagd_file(staff={"$ref": "r0"}, r40=1, **DOUBLING), "--format flagd", "over 32768 bytes"),
        (flagd_file(staff={"vr": "x"}), "--format flagd", "unknown operator 'vr'"),
        ({"flags": {"new": {}}}, "--format flagd", "has no variants"),
        ([], "--format flagd", "a file of flagd is"),
        (ETCD, "", "use --format etcd"),
        (ETCD, "--format consul", "use --format etcd"),
        (ETCD, "--format etcd", "1 key with a lease"),
        (ETCD, "--format etcd --leases 0", "at least 1"),
        (CONSUL, "--format consul --leases keep", "only for --format etcd"),
        ([{"key": "k", "value": "dGV4"}], "--format consul", "did not write this file"),
        ([CONSUL[0] | {"namespace": "a"}], "--format consul", "unknown field 'namespace'"),
        ([{"key": "k", "value": "", "locked": True}], "", "If a newer kvp2p than"),
        (b"A='1\n'\nB\n", "--format env", "line 3 is not NAME=VALUE"),
        (b'A="open\nB=1', "--format env", "line 1 is not"),
        (b"A='x'#y", "--format env", "line 1 is not"),
        (b"A= `date`", "--format env", "line 1 is not"),
        (b"A=1\nURL=db://${USER}@host", "--format env", "line 2 refers to a variable"),
        (b'A="$HOME"', "--format env", "line 1 refers to a variable"),
        (b"A=\xff", "--format env", "byte 2 of stdin is not UTF-8"),
        (b"# A=1\n", "--format env --replace --yes", "has no variables"),
        pytest.param(b"A=" + bytes(2**22), "--format env", "more than 4194304", id="large"),
        ([], "--format etcd", "is not the output of"),
        (HEADER | {"kvs": [PORT], "count": 2, "more": True}, "--format etcd", "only 1 of 2 keys"),
        (HEADER | {"kvs": [{"key": "aw=="}], "count": 1}, "--format etcd", "--keys-only"),
        (HEADER | {"kvs": [PORT | {"key": "/w=="}], "count": 1}, "--format etcd", "must be UTF-8"),
        (b'[{"key": "k", "value": "1", "value": "2"}]', "", "'value' more than once"),
    ],
)
def test_file_that_would_be_changed_in_silence_is_refused(
    kvp2p: Run, node: Node, dump: object, options: str, message: str
) -> None:
    result = imported(kvp2p, dump, options)
    assert (result.status, node.requests) == (2, [])
    assert message in result.err


@contextmanager
def serving(
    server: str, client: str, variables: dict[str, str], probe: str
) -> Iterator[Callable[..., bytes]]:
    """Run a server until `probe` succeeds. Yield a function that runs its client."""
    programs = installed(STORES) / "environment" / "bin"
    environment = {"PATH": f"{programs}:{os.defpath}", **variables}

    def run(command: str, value: bytes = b"") -> bytes:
        arguments = [client, *shlex.split(command)]
        return subprocess.check_output(arguments, input=value, env=environment, timeout=60)

    def answers() -> bool:
        return run_program([client, *shlex.split(probe)], env=environment).returncode == 0

    quiet = subprocess.DEVNULL
    with running_program(server.split(), is_ready=answers, env=environment, stdout=quiet):
        yield run


@pytest.mark.long
def test_export_of_a_real_consul_is_imported(kvp2p: Run, node: Node) -> None:
    http, server, lan = choose_ports(3)
    agent = (
        f"consul agent -dev -bind 127.0.0.1 -http-port {http} -server-port {server}"
        f" -serf-lan-port {lan} -serf-wan-port -1 -dns-port -1 -grpc-port -1"
        " -hcl disable_update_check=true"
    )
    with serving(agent, "consul", {"CONSUL_HTTP_ADDR": f"127.0.0.1:{http}"}, "kv put up") as consul:
        for key, value in VALUES.items():
            consul(f"kv put -flags {42 * (value == b'x')} {key} -", value)
        dump = consul("kv export app/")
    assert imported(kvp2p, dump).status == 2
    assert imported(kvp2p, dump, "--format consul").status == 0
    assert stored(node) == VALUES
    assert [metadata for _, metadata in node.values.values() if metadata] == ['{"flags":42}']


@pytest.mark.long
def test_dump_of_a_real_etcd_is_imported(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    url, peers = (f"http://127.0.0.1:{port}" for port in choose_ports(2))
    server = (
        f"etcd --data-dir {tmp_path} --listen-client-urls {url} --advertise-client-urls {url}"
        f" --listen-peer-urls {peers}"
    )
    with serving(server, "etcdctl", {"ETCDCTL_ENDPOINTS": url}, "put up yes") as etcdctl:
        for key, value in VALUES.items():
            etcdctl(f"put {key}" if value else f'put {key} ""', value)
        lease = etcdctl("lease grant 600").split()[1].decode()
        etcdctl(f"put app/lock me --lease {lease}")
        dump, *partial = (
            etcdctl(f"get --prefix app/ -w json {option}")
            for option in ("", "--limit 1", "--keys-only")
        )
    for incomplete in partial:
        assert imported(kvp2p, incomplete, "--format etcd --leases keep").status == 2
    assert imported(kvp2p, dump, "--format etcd").status == 2
    assert imported(kvp2p, dump, "--format etcd --leases 600").status == 0
    assert (stored(node), node.expiries) == (
        VALUES | {"app/lock": b"me"},
        {b"app/lock": CLOCK + 600},
    )


def test_import_without_room_for_its_values_writes_nothing(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = SimpleNamespace(TemporaryFile=lambda: Path("/dev/full").open("r+b"))  # noqa: SIM115
    monkeypatch.setattr("kvp2p.tools.bulk.spool.tempfile", full)
    monkeypatch.setattr("kvp2p.tools.bulk.spool._MEMORY_BYTES_MAX", 0)
    result = imported(kvp2p, CONSUL, "--format consul")
    assert (result.status, node.requests) == (3, [])
    assert "No space left on device\nSet TMPDIR" in result.err
