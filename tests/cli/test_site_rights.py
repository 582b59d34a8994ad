"""`kvp2p site grant` adds rights, and no command withdraws one without a word."""

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cli.real_cluster import Cli, cli, cluster
from tests.programs import KVP2P, running_program
from tests.waiting import WAIT_S

__all__ = ["cli", "cluster"]

pytestmark = pytest.mark.long


def test_grant_creates_a_site_and_keeps_its_other_rights(cli: Cli) -> None:
    cli("site", "grant", "berlin", "--read", "prices", "--queue", "sales")
    added = cli("site", "grant", "berlin", "--read", "config", "--write-only", "health", "--json")
    rights = [added.document[right] for right in ("read", "write_only", "queue", "withdrawn")]
    assert (rights, added.err) == ([["config", "prices"], ["health"], ["sales"], []], "")
    assert "choose one" in cli("site", "grant", "berlin", "--read", "health").err


def test_concurrent_grants_at_two_members_all_take_effect(cli: Cli) -> None:
    titles = [f"menu-{number:02}" for number in range(12)]

    def grant(title: str, member: str) -> None:
        with cli.cluster.client(member) as admin:
            admin.grant_to_site("paris", read=[title])

    with ThreadPoolExecutor(len(titles)) as pool:
        list(pool.map(grant, titles, ["n1", "n2"] * 6))
    with cli.cluster.client("n2") as admin:
        assert {site.name: site.read for site in admin.sites(linearizable=True)}["paris"] == titles


def test_withdrawal_is_named_and_a_wider_right_is_not_a_withdrawal(
    cli: Cli, tmp_path: Path
) -> None:
    assert cli("namespace", "create", "price-list").status == 0
    for command, withdrawn in (
        ("set --read price-list --write orders --write-only logs", []),
        ("set --write price-* --queue orders --write logs", []),
        ("set --read price-* --write orders", ["write logs", "write price-*", "queue orders"]),
        ("grant --write-only *-list", ["read price-list"]),
    ):
        result = cli("site", *command.split(), "oslo", "--yes", "--json")
        assert result.document["withdrawn"] == withdrawn
        assert (f"site oslo: {', '.join(withdrawn)}." in result.err) == bool(withdrawn)
    (file := tmp_path / "sites.toml").write_text('[sites.oslo]\nread = ["price-*"]')
    assert "withdraws from the site oslo: write orders" in cli("site", "import", str(file)).err


def test_only_set_and_import_remove_a_write_prefix_and_name_it(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "sites.toml"
    for command, prefixes, withdrawn in (
        ("grant --write a", {}, []),
        ("grant --write-prefix a={site}/", {"a": ["rome/"]}, ["write a outside its prefix"]),
        ("grant --queue a", {"a": ["rome/"]}, []),
        ("set --queue a", {}, ["write-prefix a=rome/"]),
    ):
        result = cli("site", *command.split(), "rome", "--yes", "--json")
        assert [result.document["write_prefixes"], result.document["withdrawn"]] == [
            prefixes,
            withdrawn,
        ]
        assert ("the keys of all other sites" in result.err) == command.startswith("set")
    for option, message in (
        ("a={site}", "end with /"),
        ("a", "NAMESPACE=PREFIX"),
        ("b=c", "no right"),
    ):
        result = cli("site", "grant", "rome", "--write-prefix", option)
        assert (result.status, message in result.err) == (2, True)
    file.write_text('[sites.rome]\nqueue = ["a"]\nwrite_prefixes = { a = ["{site}/"] }')
    assert b"+write-prefix a=rome/" in cli("site", "import", str(file), "--yes").out
    assert cli("site", "import", str(file), "--json").document["changes"] == []
    assert b"\ta=rome/\n" in cli("site", "list").out
    file.write_text('[sites.rome]\nqueue = ["a"]')
    assert "rome: write-prefix a=rome/" in cli("site", "import", str(file), "--yes").err


def test_undo_changes_only_the_keys_below_the_write_prefix_of_its_token(cli: Cli) -> None:
    cli("namespace", "create", "undone")
    versions = [cli("put", "undone", key, "old").out.decode().strip() for key in ("own/k", "other")]
    token = cli("token", "create", "t", "--write", "undone", "--write-prefix", "undone=own/").out
    for key in ("own/k", "other"):
        cli("put", "undone", key, "new")
    command = ("undo", "undone", "--to", versions[-1], "--yes")
    result = cli(*command, token=token.decode().strip())
    assert (result.status, "may here write only" in result.err) == (3, True), result.err
    assert cli("get", "undone", "own/k").out == b"new"
    assert cli(*command, "--prefix", "own/", token=token.decode().strip()).status == 0
    assert [cli("get", "undone", key).out for key in ("own/k", "other")] == [b"old", b"new"]


@contextmanager
def refused_at_terminal(cli: Cli, *arguments: str) -> Iterator[int]:
    """Run a command that must end with 3, and yield the descriptor of its terminal."""
    ours, theirs = os.openpty()
    variables = {"KVP2P_URL": cli.cluster.node("n1").url, "KVP2P_TOKEN": cli.cluster.token}
    with running_program(
        [*KVP2P, *arguments],
        stdin=theirs,
        stdout=subprocess.DEVNULL,
        stderr=theirs,
        env=os.environ | variables,
    ) as process:
        os.close(theirs)
        yield ours
        assert process.wait(WAIT_S) == 3
    os.close(ours)


def question_at(terminal: int) -> bytes:
    said = b""
    while b"[y/N]:" not in said:
        said += os.read(terminal, 1024)
    return said


def test_import_changes_nothing_if_a_site_has_changed_during_its_question(
    cli: Cli, tmp_path: Path
) -> None:
    cli("site", "grant", "bern", "--read", "prices")
    (file := tmp_path / "sites.toml").write_text('[sites.bern]\nread = ["config"]')
    with refused_at_terminal(cli, "site", "import", str(file)) as terminal:
        assert b"bern: read prices." in question_at(terminal)
        cli("site", "grant", "bern", "--queue", "sales")
        os.write(terminal, b"y\n")
    assert b"bern\tnone\tprices\t-\t-\tsales\n" in cli("site", "list").out


def test_withdrawal_asks_at_a_terminal_and_again_if_the_site_has_changed(cli: Cli) -> None:
    cli("site", "grant", "riga", "--read", "prices")
    with refused_at_terminal(cli, "site", "set", "riga", "--read", "config") as terminal:
        assert b"riga: read prices." in question_at(terminal)
        cli("site", "grant", "riga", "--queue", "sales")
        os.write(terminal, b"y\n")
        assert b"riga: read prices, queue sales." in question_at(terminal)
        os.write(terminal, b"n\n")
    assert b"riga\tnone\tprices\t-\t-\tsales\n" in cli("site", "list").out


@pytest.mark.parametrize("command", ["grant", "set", "import"])
def test_right_to_write_warns_until_it_has_a_quota_and_a_prefix(
    cli: Cli, tmp_path: Path, command: str
) -> None:
    title = f"{command}-takings"

    def warnings(site: str, prefix: str = "") -> str:
        arguments = [site, "--queue", f"{command}-tak*"]
        arguments += ["--write-prefix", f"{command}-tak*={prefix}"] if prefix else []
        if command == "import":
            text = f'[sites.{site}]\nqueue = ["{command}-tak*"]\n'
            text += f'write_prefixes."{command}-tak*" = ["{prefix}"]' if prefix else ""
            (tmp_path / "sites.toml").write_text(text)
            arguments = [str(tmp_path / "sites.toml")]
        result = cli("site", command, *arguments)
        assert result.status == 0, result.err
        return "".join(line for line in result.err.splitlines() if line.startswith("Warning"))

    assert cli("namespace", "create", title).status == 0
    alone = warnings(f"{command}-a")
    assert alone.endswith(f"kvp2p namespace quota {title} --bytes 100MB")
    assert cli("namespace", "quota", title, "--bytes", "100MB").err == ""
    shared = warnings(f"{command}-b")
    assert f"{command}-b can change the keys of other sites, such as {command}-a" in shared
    assert "quota" not in shared
    assert warnings(f"{command}-c", "{site}/") == ""
    assert "also covers keys such as 'd2/a'" in warnings(f"{command}-d", "d")
