"""Saves what this release writes, so that the tests of every later release read it.

It runs two members and two edges, fills them through the public interface, and stops them. What
must be read back comes from what it has sent, and not from what the nodes return.
"""

import argparse
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvp2p import Client, Replica
from kvp2p.client import KeyIncrement, KeyInfo, KeyPut, Queued
from kvp2p.core.limits import CHUNK_BYTES, INLINE_VALUE_BYTES_MAX
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.data_directory import create_cluster, create_edge, create_member
from kvp2p.version import __version__
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from scripts.programs.other_commits import checkout_of
from tests.releases import saved_files
from tests.releases.save_tools import files_of_tools
from tests.releases.saved_files import CHECKSUMS, EDGES, HOST, MEMBERS, OBJECT_URLS, described
from tests.system.cluster.rig import free_ports, kvp2p_at
from tests.system.edges.rig import empty_cluster
from tests.waiting import wait_until

YEAR_2200: Final = 7_258_118_400
MASTER_KEY: Final = "file:../master.key"
ARCHIVE_KEY: Final = "a1" * 32
COPIED: Final = ("tests/core/wire/saved_messages.txt", "tests/store/saved_records.txt")
NODE_FILES: Final = ("kvp2p.toml", "ca.pem", "addresses.json", "store/data.mdb", "cache/*")
FLAG: Final = {
    "state": "ENABLED",
    "variants": {"on": True, "off": False},
    "defaultVariant": "off",
    "targeting": {"if": [{"==": [{"var": "city"}, "Berlin"]}, "on"]},
}


def filled(size: int) -> bytes:
    """Return a value that compresses well, and whose chunks differ."""
    return (bytes(range(251)) * (size // 251 + 1))[:size]


class SavedCluster:
    """A cluster in `folder`. `expected` grows with each write."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        for name, digits in (("master.key", "b2" * 32), ("archive.key", ARCHIVE_KEY)):
            (folder / name).touch(0o600)
            (folder / name).write_text(digits + "\n")
        created = create_cluster(folder / MEMBERS[0], MEMBERS[0], _settings(MEMBERS[0]))
        self.token = created.admin_token
        self._cluster = stack.enter_context(empty_cluster(folder, self.token))
        self.nodes: dict[str, Node] = {}
        self.first = self._start(MEMBERS[0])
        self.admin = self._cluster.client(self.first)
        self.keys: dict[str, dict[str, Any]] = {}
        self.expected: dict[str, Any] = {
            "admin_token": self.token,
            "cluster_version": self.admin.status().cluster_version,
            "keys": self.keys,
            "held_by_edges": ["menu", "pictures", "features"],
            "requests": [],
            "outboxes": {name: {} for name in EDGES},
        }

    def _start(self, name: str) -> Node:
        saved_files.link_object_stores(self.folder / name)
        node = self.nodes[name] = self._cluster.adopt(name, is_edge=name in EDGES)
        node.start()
        return node

    def add_nodes(self) -> None:
        self.admin.set_site("shop", read=["features", "pictures"], write=["menu"], queue=["orders"])
        self.admin.set_site("sensors", write_only=["readings-*"])
        self.expected["sites"] = {
            "sensors": [[], [], ["readings-*"]],
            "shop": [["features", "pictures"], ["menu"], []],
        }
        for name in (MEMBERS[1], *EDGES):
            site, create = ({"site": "shop"}, create_edge) if name in EDGES else ({}, create_member)
            token = self.admin.admin("POST", "/join-tokens", site)["join_token"]
            create(self.folder / name, name, token, _settings(name))
            self._start(name)

    def put(self, namespace: str, key: str, value: bytes, **options: Any) -> str:
        version = str(self.admin.put(namespace, key, value, **options))
        written = KeyInfo(name=key, version=version, value=value, **options)
        self.keys.setdefault(namespace, {})[key] = described(written)
        return version

    def expect(self, status: int, token: str, method: str, path: str, **more: str) -> None:
        """Note a request. `body` is sent, and the answer must contain the text `has`."""
        asked = {"status": status, "token": token, "method": method, "path": path}
        self.expected["requests"].append(asked | more)

    def write_before_the_archive(self) -> None:
        """These writes are in the snapshot of the archive. The later ones are in its log."""
        admin = self.admin
        ids = {
            title: admin.create_namespace(title).id
            for title in ("menu", "pictures", "features", "office", "orders")
        }
        admin.admin("PUT", "/bucket", {"url": OBJECT_URLS["bucket"]})
        for title in ("pictures", "office"):
            storage = {"storage": "bucket", "threshold_bytes": 1_024}
            admin.admin("PUT", f"/namespaces/{ids[title]}/storage", storage)
        admin.admin("PUT", f"/namespaces/{ids['features']}/flags", {"has_flags": True})
        self.put("menu", "plain", b"tea")
        self.put("menu", "empty", b"")
        self.put("menu", "größe/✓", b"\x00\xff", metadata={"name": "Größe", "list": [1, None]})
        self.put("menu", "page", b"<p>", headers={"content-type": "text/html"}, metadata=1)
        self.put("menu", "lasting", b"until 2200", expires_at=YEAR_2200)
        for ending in ("", "a" * 17, "b" * 17):  # the shortest long key, and the longest ones
            self.put("menu", "k" * 495 + ending, b"long key " + ending.encode())
        self.put("menu", "large", filled(INLINE_VALUE_BYTES_MAX + 1), metadata={"large": True})
        self.put("pictures", "icon", filled(2_000), headers={"content-type": "image/png"})
        self.put("office", "two chunks", filled(CHUNK_BYTES + 1))

    def write_after_the_archive(self) -> None:
        admin = self.admin
        position = next(iter(admin.watch("menu", "price"))).position  # that of `ready`
        versions = [self.put("menu", "price", b"%d" % cents) for cents in (400, 420)]
        self.expected["history"] = {versions[1]: "420", versions[0]: "400"}
        self.expected["watch"] = {"position": position, "last_version": versions[1]}
        admin.put("menu", "deleted", b"gone")
        admin.delete("menu", "deleted")
        admin.put("menu", "expired", b"gone", expires_in_s=1)
        self.keys["menu"] |= {"deleted": None, "expired": None}
        self.put("pictures", "logo", filled(3_000))
        self.put("features", "checkout", json.dumps(FLAG).encode())
        path = "/flags/features/ofrep/v1/evaluate/flags/checkout"
        context = json.dumps({"context": {"city": "Berlin"}})
        self.expect(200, self.token, "POST", path, body=context, has='"on"')
        self.expect(400, self.token, "PUT", "/v1/features/other", body="no JSON", has="bad_flag")

        hidden = admin.create_namespace("hidden").id
        admin.put("hidden", "kept", b"until it is deleted for ever")
        admin.delete_namespace("hidden")
        self.expected["hidden_namespace"] = hidden
        self.expect(404, self.token, "GET", "/v1/hidden/kept", has="namespace_not_found")

    def add_tokens(self) -> None:
        new_token = partial(self.first.new_token, name="test data")
        limited = new_token(
            "read",
            "write",
            namespaces=["menu", "office"],
            only_in={"write": ["office"]},
            prefixes=["p"],
            addresses=["127.0.0.0/8"],
            expires_at=YEAR_2200,
            requests_per_second=1_000,
            bytes_per_second=1_000_000,
        )
        self.expect(200, limited, "GET", "/v1/menu/plain", has="tea")
        self.expect(403, limited, "GET", "/v1/menu/empty")
        self.expect(403, limited, "PUT", "/v1/menu/plain", body="coffee")
        self.expect(403, limited, "GET", "/admin/v1/tokens")
        self.expect(403, new_token("read", addresses=["192.0.2.1"]), "GET", "/v1/menu/plain")
        revoked = self.admin.admin("POST", "/tokens", {"name": "gone", "permissions": ["read"]})
        self.admin.admin("DELETE", f"/tokens/{revoked['id']}")
        self.expect(401, revoked["token"], "GET", "/v1/menu/plain")

        account = self.admin.admin("POST", "/accounts", {"name": "second"})["id"]
        self.admin.admin("PUT", f"/accounts/{account}/quota", {"keys": 1})
        other = new_token("read", "write", "admin", account=account)
        with Client(self.first.url, other) as client:
            client.create_namespace("menu")
            client.put("menu", "plain", b"of the second account")
        self.expect(200, other, "GET", "/v1/menu/plain", has="of the second account")
        self.expect(403, other, "PUT", "/v1/menu/second", body="", has="quota_exceeded")
        self.expected["url_token"] = self.admin.url_token("menu", "p").token

    def start_archive(self) -> None:
        self.admin.admin("PUT", "/archive", {"url": OBJECT_URLS["archive"], "key": ARCHIVE_KEY})
        wait_until(lambda: (self.first.status()["archive"] or {}).get("latest_ms"))

    def make_copies(self) -> None:
        """Wait until each node has everything, and then make the files that a user would keep."""
        expired_at = time.monotonic() + 3  # a reader may see a value for a second after its expiry
        wait_until(lambda: time.monotonic() > expired_at)
        last = self.put("menu", "last", b"write")
        for node in self.nodes.values():
            with node.client() as client:
                assert client.find("menu", "last", min_version=last) is not None
                assert client.get("pictures", "icon")  # so that each cache has a file
        wait_until(lambda: not self.first.status()["archive"]["age_ms"])
        with self.admin.mirror("menu", "p", file=self.folder / "mirror.json"):
            pass
        kvp2p_at(self.first, "export", "menu", "--output", self.folder / "export.json")
        for name in MEMBERS:
            make_backup(self.folder / name, self.folder / f"{name}.backup")

    def queue(self, state: str, *operations: KeyPut | KeyIncrement) -> None:
        """Queue a write at each edge, and note the state in which it must end."""
        for name in EDGES:
            with self.nodes[name].client() as client:
                queued = client.queue("orders", operations)
            assert isinstance(queued, Queued)
            self.expected["outboxes"][name][queued.id] = state

    def wait_for_outboxes(self) -> None:
        wait_until(
            lambda: not any(self.nodes[name].status()["outbox"]["waiting"] for name in EDGES)
        )

    def fill_outboxes(self) -> None:
        """Leave a write of each kind at the edges. Each has its own digit of one counter."""
        self.queue("applied", KeyIncrement("cents", 1))
        self.queue("rejected", KeyPut("absent", "", if_exists=True), KeyIncrement("cents", 10))
        self.wait_for_outboxes()

        # The leader applies this one, but the saved edges have lost the answer.
        self._run_only(*EDGES)
        self.queue("applied", KeyIncrement("cents", 100))
        self._run_only()
        files = [self.folder / name / "store/data.mdb" for name in EDGES]
        copies = {file: file.read_bytes() for file in files}
        self._run_only(*MEMBERS, *EDGES)
        self.wait_for_outboxes()
        self._run_only()
        for file, content in copies.items():
            file.write_bytes(content)

        self._run_only(*EDGES)
        self.queue("applied", KeyIncrement("cents", 1_000))  # the leader has never seen this one
        self.expected["queued_cents"] = 1_101 * len(EDGES)

    def _run_only(self, *names: str) -> None:
        for node in self.nodes.values():
            assert node.stop() == 0
        for name in names:
            self.nodes[name].launch()
        self._cluster.control.wait_until_ready(*names)


def _settings(name: str) -> dict[str, object]:
    settings = {"host": HOST, **free_ports(), "gateways": 1}
    if name.startswith("encrypted"):
        settings["master_key"] = MASTER_KEY
    if name == EDGES[1]:
        settings["store.cached_namespaces"] = ["pictures"]
    return settings


def _files_in(folder: Path) -> Iterator[Path]:
    # The files of `Cluster` itself are no part of a release.
    yield from (path for path in folder.glob("*.*") if path.stem not in ("cluster", "watchdog"))
    for name in OBJECT_URLS:
        yield from (path for path in (folder / name).rglob("*") if path.is_file())
    for name in (*MEMBERS, *EDGES):
        for pattern in NODE_FILES:
            yield from (folder / name).glob(pattern)


def _run_cluster() -> tuple[bytes, dict[str, Any]]:
    with tempfile.TemporaryDirectory(prefix="kvp2p-") as name:
        with ExitStack() as stack:
            cluster = SavedCluster(Path(name), stack)
            cluster.write_before_the_archive()
            cluster.add_nodes()
            cluster.start_archive()
            cluster.write_after_the_archive()
            cluster.add_tokens()
            cluster.make_copies()
            cluster.fill_outboxes()
        for node in cluster.nodes.values():
            with Replica(node.directory) as replica:
                assert replica.get("menu", "last") == b"write"
        folder = Path(name)
        return saved_files.packed(folder, _files_in(folder), private=folder), cluster.expected


def refusal(release: str, *, replaces: bool) -> str:
    """Return why the bytes of a release must not be saved now, or ""."""
    lines = (ROOT / "scripts" / "releases.txt").read_text().splitlines()
    is_saved = saved_files.saved_folder(release).exists() or f" {release}/" in CHECKSUMS.read_text()
    if is_saved and any(line.startswith(f"{release} ") for line in lines):
        return f"{release} is released, so its bytes are never saved again; raise the version first"
    if is_saved and not replaces:
        return f"the bytes of {release} are saved already. Before its release, add --replace"
    return ""


def _save_stores() -> None:
    packed, expected = _run_cluster()
    target = saved_files.saved_folder(__version__)
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    (target / saved_files.FILES).write_bytes(packed)
    (target / saved_files.EXPECTED).write_text(json.dumps(expected, indent=1) + "\n")
    for copied in COPIED:
        shutil.copy(ROOT / copied, target)
    kept = [line for line in CHECKSUMS.read_text().splitlines() if f" {__version__}/" not in line]
    CHECKSUMS.write_text("\n".join([*kept, *saved_files.checksum_lines(__version__), ""]))


def add_files_of_tools(release: str, checkout: Path | None) -> None:
    """Save the files that a release lacks. Its other files and their checksums stay."""
    with tempfile.TemporaryDirectory(prefix="kvp2p-") as folder:
        files = files_of_tools(release, checkout, Path(folder))
    lines = CHECKSUMS.read_text().splitlines()
    for name, content in files.items():
        path = saved_files.saved_folder(release) / name
        if not any(line.endswith(f" {release}/saved/{name}") for line in lines):
            path.write_bytes(content)
            lines += [line for line in saved_files.checksum_lines(release) if line.endswith(name)]
    CHECKSUMS.write_text("\n".join([*sorted(lines, key=lambda line: line.split()[1]), ""]))


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/save_bytes", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--replace", action="store_true", help="if it is not released yet")
    choice.add_argument(
        "--add-to",
        choices=saved_files.RELEASES,
        help="only add the files of tools that an earlier release lacks, with its own code",
    )
    options = parser.parse_args()
    release = options.add_to or __version__
    if not options.add_to:
        if reason := refusal(release, replaces=options.replace):
            sys.stderr.write(reason + "\n")
            return 1
        _save_stores()
    add_files_of_tools(release, checkout_of(release) if options.add_to else None)
    sys.stdout.write(f"Saved in {saved_files.saved_folder(release).relative_to(ROOT)}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
