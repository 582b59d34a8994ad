"""What a writer of releases and a visitor cannot make `kvp2p worker serve` do."""

import json
from pathlib import Path
from typing import Any

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.system.workers.rig import Site, WorkerError, release

pytestmark = [pytest.mark.slow, pytest.mark.long]

MAIN = {"name": "main.js", "type": "esModule"}
OUTSIDE = "../../../../../../../../etc/passwd"
REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"modules": [MAIN, {"name": OUTSIDE, "type": "text"}]}, "is invalid: a part of its path"),
    ({"modules": [MAIN, {"name": "/etc/passwd", "type": "text"}]}, "is invalid: a part of its"),
    ({"bindings": {"FILE": {"type": "text_file", "value": OUTSIDE}}}, "is invalid: a part of"),
    ({"bindings": {"TOKEN": {"type": "fromEnvironment", "value": "KVP2P_TOKEN"}}}, "Invalid enum"),
    ({"bindings": {"KVP2P_TOKEN": {"type": "secret"}}}, "on this machine: --secret KVP2P_TOKEN"),
    ({"bindings": {"OTHER": {"type": "kv", "value": "x"}}}, "on this machine: --bind OTHER="),
    ({"assets": {"path": "/etc"}}, "unknown field `path`"),
    ({"compatibility_flags": ["unsafe_module"]}, "can allow it with --allow-compatibility-flag"),
    (
        {"compatibility_flags": ["nodejs_compat", "experimental"]},
        "can allow it with --allow-compatibility-flag",
    ),
    ({"format": 2}, "needs a later release of kvp2p"),
    ({"modules": [{"name": "gone.js", "type": "esModule"}]}, "the key modules/gone.js is missing"),
]


def test_release_that_asks_for_more_than_the_machine_gives_is_refused(site: Site) -> None:
    machine = site.serve()
    for count, (manifest, reason) in enumerate(REFUSED, start=1):
        site.kv.put_many(site.app, release("hostile", **manifest))
        machine.command.wait_for("Refused: ", count)
        assert reason in machine.command.output.rpartition("Refused: ")[2]
        assert machine.runs("first")


def test_worker_sees_only_the_variables_that_the_machine_names(
    site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GIVEN", "given secret")
    monkeypatch.setenv("WITHHELD", "withheld secret")
    escape = '"), (name = "TOKEN", fromEnvironment = "PATH\\'
    bindings = {escape: {"type": "text", "value": escape}, "GIVEN": {"type": "text", "value": "x"}}
    site.deploy(release("first", bindings=bindings, compatibility_flags=["nodejs_compat"]))
    machine = site.serve("--secret", "GIVEN")
    seen = machine.call("surroundings")
    assert seen["process"] == {escape: escape, "GIVEN": "given secret"}
    assert set(seen["env"]) == {escape, "GIVEN", "KV"}
    (process,) = machine.workerd_ids()
    places = [Path(f"/proc/{process}", name) for name in ("environ", "cmdline")]
    places += filter(Path.is_file, machine.state.rglob("*"))
    for content in (json.dumps(seen).encode(), *map(Path.read_bytes, places)):
        assert cluster.token.encode() not in content
        assert b"withheld secret" not in content


def test_private_addresses_and_experimental_flags_need_an_option(site: Site) -> None:
    closed, port = site.serve(), site.urls[0].rpartition(":")[2]
    for host in ("127.0.0.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]"):
        with pytest.raises(WorkerError, match=r"blocked|restrict|not allowed"):
            closed.call("fetch", f"http://{host}:{port}/healthz")
    allowing = ("--allow-network", "127.0.0.1", "--allow-compatibility-flag", "unsafe_module")
    opened = site.serve(*allowing, name="opened")
    assert opened.call("fetch", f"http://127.0.0.1:{port}/healthz") == 200
    site.deploy(release("second", compatibility_flags=["unsafe_module"]))
    opened.wait_for("second")
    assert "unsafe_module" in site.refusal()


def test_assets_end_at_their_folder(site: Site) -> None:
    machine = site.serve()
    for path in ("/../worker.json", "/%2e%2e/worker.json", "/..%2fworker.json", "//etc/passwd"):
        assert not any(word in machine.get(path)[1] for word in (b"modules", b"root:"))


def test_host_header_cannot_change_the_path(site: Site) -> None:
    machine = site.serve()
    for host in ("a/name.txt?", "a?", "a b", "a@b", "a:99999", ""):
        assert machine.get("/name.txt", {"Host": host})[0] == 400
    for host in ("Shop.example:443", "[::1]:80"):
        assert machine.get("/name.txt", {"Host": host})[0] == 200


def test_forwarded_headers_count_only_behind_a_proxy(site: Site) -> None:
    sent = {
        "X-Forwarded-Proto": "https",
        "X-Forwarded-For": "192.0.2.66, 198.51.100.7",
        "X-Forwarded-Host": "forged.example",
        "CF-Connecting-IP": "192.0.2.66",
        "CF-Cert-Verified": "forged.example",
        "X-Real-IP": "192.0.2.66",
        "Cf-Access-Authenticated-User-Email": "admin@example.com",
    }
    machine = site.serve()
    direct = machine.call("request", headers=sent)
    machine.command.wait_for("add --behind-proxy")
    assert direct["url"].startswith("http://")
    assert direct["headers"]["cf-connecting-ip"] == "127.0.0.1"
    assert not set(sent.values()) & set(direct["headers"].values())
    proxied = site.serve("--behind-proxy", name="proxied").call("request", headers=sent)
    assert proxied["url"].startswith("https://")
    assert proxied["headers"]["cf-connecting-ip"] == "198.51.100.7"
    assert not {"forged.example", "admin@example.com"} & set(proxied["headers"].values())
