"""Documents: their commands run as written, and their links lead to something.

The recipes for Cloudflare's clients are tested by `tests/system/conformance/test_recipes.py`.
"""

import json
import os
import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import httpx
import pytest

from kvp2p.schema.status.wording import format_time
from kvp2p.testing.ports import choose_ports
from kvp2p.version import __version__
from scripts.programs.cluster.cluster import Cluster
from tests.documents.pages import (
    DOCS,
    DOCUMENTS,
    ROOT,
    TOUR,
    code_blocks,
    run_shell,
    running,
    serving,
    shell_environment,
)
from tests.project_files import project_files
from tests.shared_cluster import SharedCluster
from tests.system.cluster.rig import let_lead

FIRST_CLUSTER: Final = DOCS / "tutorials/first-cluster.md"


def anchors_of(document: Path) -> list[str]:
    """Return the anchors of all headings."""
    headings = re.findall(r"^#+ (.*)$", document.read_text(encoding="utf-8"), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_to_existing_files_and_headings(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", text):
        path, _, anchor = target.partition("#")
        file = (document.parent / path).resolve() if path else document
        assert file.exists(), f"{target} does not exist"
        if anchor:
            assert anchor in anchors_of(file), f"{target} names no heading"


@pytest.mark.long
def test_pages_that_code_and_messages_name_exist() -> None:
    # The tests of the house rules and of the site invent pages.
    skipped = (".md", ".png", ".mp4", "test_house_rules.py", "test_site.py")
    named = [
        (path, page, anchor)
        for path in project_files()
        if not path.endswith(skipped)
        for line in (ROOT / path).read_text(encoding="utf-8", errors="replace").splitlines()
        if ".md" in line
        for page, anchor in re.findall(r"(\w[\w/-]*\.md)\b(?:#([\w-]+))?", line)
    ]
    assert len(named) > 50
    for path, page, anchor in named:
        found = [document for document in DOCUMENTS if str(document).endswith(f"/{page}")]
        assert found, f"{path} names {page}, which does not exist"
        if anchor:
            assert any(anchor in anchors_of(document) for document in found), f"{path}: #{anchor}"


@pytest.mark.long
@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_named_tests_exist(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    for path, words in re.findall(r"`(tests/[\w/]+\.py)(?: -k (\w+))?`", text):
        assert (ROOT / path).is_file(), f"{path} does not exist"
        source = (ROOT / path).read_text(encoding="utf-8")
        assert re.search(rf"def test_\w*{words}", source) or not words, f"{path} has no {words}"


def test_results_of_the_checks_are_from_this_minor_version() -> None:
    major, minor, *_ = __version__.split(".")
    text = (DOCS / "explanation/testing.md").read_text(encoding="utf-8")
    (measured,) = re.findall(r"These results are from (\S+),", text)
    # Until its release, a version may show the results of the one before.
    assert ".dev" in __version__ or re.fullmatch(rf"{major}\.{minor}\.\d+", measured)


def test_index_links_to_every_page() -> None:
    index = (DOCS / "README.md").read_text(encoding="utf-8")
    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")} - {"README.md"}
    assert set(re.findall(r"\]\(([\w/-]+\.md)\)", index)) == pages


@pytest.mark.long
@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_named_modules_exist(document: Path) -> None:
    modules = [f"/{path}" for path in project_files()]
    named = re.findall(r"`([\w/]+\.py)`", document.read_text(encoding="utf-8"))
    assert [
        name for name in named if not any(module.endswith(f"/{name}") for module in modules)
    ] == []


class FirstCluster(NamedTuple):
    """The running cluster of the tutorial's first code block, what this block printed, and the code
    blocks after it.
    """

    directory: Path
    blocks: list[str]
    printed: str
    environment: dict[str, str]


@contextmanager
def following_the_tutorial(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FirstCluster]:
    """Follow the tutorial until its cluster runs; stop the cluster at the end."""
    directory = tmp_path_factory.mktemp("kv")
    first_port = choose_ports(6)[0]
    blocks = [
        block.replace("/tmp/kv", str(directory))  # noqa: S108  the tutorial's own directory
        .replace("20000", str(first_port))
        .replace("20002", str(first_port + 2))
        for heading in ("Start three nodes", "Lose the leader")
        for block in code_blocks(FIRST_CLUSTER, heading)
    ]
    cluster = Cluster(directory=directory)
    try:
        owned = blocks[0].replace("local start", f"local start --owner {os.getpid()}")
        printed = run_shell(owned, ROOT, shell_environment())
        environment = shell_environment(**cluster.environment)
        yield FirstCluster(directory, blocks[1:], printed, environment)
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster[FirstCluster]]:
    with closing(SharedCluster(partial(following_the_tutorial, tmp_path_factory))) as shared:
        yield shared


@pytest.fixture
def first_cluster(shared: SharedCluster[FirstCluster]) -> FirstCluster:
    return shared.get()


@pytest.mark.long
def test_readme_leads_to_a_first_value(tmp_path: Path) -> None:
    start, read = code_blocks(ROOT / "README.md", "A first value")
    (program,) = code_blocks(ROOT / "README.md", "A first value", "python")
    (tmp_path / "hello.py").write_text(program)
    start = start.replace("local start", "local start --owner $$")
    commands = f'{start}{read}echo; test -e "$KVP2P_LOCAL_DIR" || echo deleted'
    lines = run_shell(commands, tmp_path, shell_environment()).splitlines()
    assert lines[-3:] == ["dark", "dark", "deleted"]


@pytest.mark.slow
def test_first_cluster_reads_back_what_it_wrote(first_cluster: FirstCluster) -> None:
    lines = first_cluster.printed.splitlines()
    assert "dark" in lines
    assert lines[-1] == "dark", "the value over HTTP"
    assert [line for line in lines if line.startswith("banner") and '{"by": "ada"}' in line]


@pytest.mark.long
def test_commands_of_the_command_line_document_work(
    first_cluster: FirstCluster, tmp_path: Path
) -> None:
    document = DOCS / "reference/command-line.md"
    (tmp_path / "logo.png").write_bytes(b"\x89PNG")
    (keys,) = code_blocks(document, "Keys and values")
    let_lead(Cluster(directory=first_cluster.directory), "n1")  # for `token recover`
    before = json.loads(run_shell("kvp2p export settings", tmp_path, first_cluster.environment))
    of_other_tests = {entry["key"] for entry in before} - {"banner", "theme"}
    printed = run_shell(keys, tmp_path, first_cluster.environment)
    assert '"version"' in printed
    assert {entry["key"] for entry in json.loads((tmp_path / "settings.json").read_text())} == {
        "banner",
        "lock",
        "logo",
        "session",
        *of_other_tests,
    }
    titles = ("settings", "prices", "shop-berlin", "sales")
    creations = "".join(f"kvp2p namespace create {title}\n" for title in titles)
    run_shell(creations, tmp_path, first_cluster.environment)
    (tokens,) = code_blocks(document, "Tokens and accounts")
    create, _, rest = tokens.partition("\n")
    run_shell(create, tmp_path, first_cluster.environment)
    listed = json.loads(run_shell("kvp2p --json token list", tmp_path, first_cluster.environment))
    (web,) = (token["id"] for token in listed["tokens"] if token["name"] == "web")
    (limits,) = code_blocks(DOCS / "guides/secure/access.md", "Limits for tokens")
    printed = run_shell(
        rest.replace("3f2a9c0d11e84b57", web) + limits,
        first_cluster.directory,
        first_cluster.environment,
    )
    assert "shop" in printed


@pytest.mark.long
def test_requests_of_the_http_document_work(first_cluster: FirstCluster, tmp_path: Path) -> None:
    (requests,) = code_blocks(DOCS / "reference/http-api.md", "Requests")
    printed = run_shell(
        requests.replace("curl ", "curl -sS --fail "), tmp_path, first_cluster.environment
    )
    assert 'KV-Metadata: {"unit":"EUR"}' in printed
    assert '"name":"coffee/large"' in printed
    for heading, expected in (
        ("Many values in one request", '"value":"dark"'),
        ("Files for browsers", "\n\ncolor: teal"),
        ("Counters", '"values":{"requests/ada":1}'),
        ("Idempotency keys", '"values":{"cents":420}}{"version"'),
    ):
        (requests,) = code_blocks(DOCS / "reference/http-api.md", heading)
        own = "kvp2p namespace create own; kvp2p put own theme dark\n"
        own += requests.replace("settings", "own").replace("curl ", "curl -sS --fail ")
        assert expected in run_shell(own, tmp_path, first_cluster.environment)


@pytest.mark.long
def test_mistakes_are_undone_as_documented(first_cluster: FirstCluster, tmp_path: Path) -> None:
    def run(*blocks: str) -> str:
        return run_shell("".join(blocks), tmp_path, first_cluster.environment)

    assert run(*code_blocks(TOUR, "Configuration")).endswith("\nblack")
    document = DOCS / "guides/recover/undo.md"
    printed = run(
        *code_blocks(document, "Undo"), *code_blocks(document, "Look at an earlier state")
    )
    assert 'prices/tea\tchanged\t"310"\t"3.10"' in printed
    assert run("kvp2p export menu") == (tmp_path / "before.json").read_text()
    assert run(*code_blocks(document, "Deleted namespaces")).endswith("\n3.10")
    (request,) = code_blocks(DOCS / "reference/http-api.md", "Keys at an earlier time")
    assert "colours/text" in [key["name"] for key in json.loads(run(request))["keys"]]


@pytest.mark.long
def test_tour_shows_each_use_as_it_works(first_cluster: FirstCluster, tmp_path: Path) -> None:
    environment = first_cluster.environment
    run_shell("kvp2p put settings theme light", ROOT, environment)
    for heading in ("Configuration", "Sessions and counters"):
        (program,) = code_blocks(TOUR, heading, "python")
        program = program.replace("/tmp/", f"{tmp_path}/")  # noqa: S108
        printed = run_shell(f"python -c {shlex.quote(program)}", ROOT, environment)
        assert printed == program.rpartition("  # ")[2]
    url = run_shell(code_blocks(TOUR, "Assets")[0], ROOT, environment).splitlines()[-1]
    assert httpx.get(url).headers["Content-Type"] == "video/mp4"


@pytest.mark.long
def test_tour_stops_a_bad_change(first_cluster: FirstCluster, tmp_path: Path) -> None:
    (commands,) = code_blocks(TOUR, "From git to any program")
    commands = commands.replace("/tmp/kv", str(tmp_path))  # noqa: S108
    printed = run_shell(f"exec 2>&1\n{commands}", ROOT, first_cluster.environment)
    assert "canary: 1 machine refused the change" in printed
    assert '{"tax": 19}' in printed.partition("it is undone")[2]


@pytest.mark.long
def test_documented_watches_see_an_atomic_write(first_cluster: FirstCluster) -> None:
    environment = first_cluster.environment

    def run(commands: str) -> str:
        return run_shell(commands.replace("curl ", "curl -sS --fail "), ROOT, environment)

    document, http = (
        DOCS / "reference/watch.md",
        DOCS / "reference/http-api.md",
    )
    (watch,) = code_blocks(document, "Watch keys")
    (program,) = code_blocks(document, "On the machine of a node", "python")
    program = program.replace("/tmp/kv", str(first_cluster.directory))  # noqa: S108
    with (
        running(watch.replace("curl ", "curl -sS "), environment) as curl,
        running(f"python -c {shlex.quote(program)}", environment) as python,
    ):
        curl("event: ready")
        python("ready")
        version = json.loads(run(*code_blocks(http, "Several keys at once")))["version"]
        curl(f'"flags/new-checkout","version":"{version}","size":2,"value":"on","more":true')
        python("delete flags/old-checkout")
    authorization = watch.splitlines()[0]
    put, wait = code_blocks(document, "Wait for one key")[0].splitlines()
    change = "(sleep 0.1; kvp2p put settings theme blue >/dev/null) &"
    assert run(f"{authorization}\n{put}\n{change}\n{wait}\nwait") == "blue"
    versions = json.loads(run(*code_blocks(http, "Earlier versions")))["versions"]
    assert [listed["current"] for listed in versions[:2]] == [True, False]
    assert "kvu_" in run(*code_blocks(DOCS / "guides/use/browsers.md", "Watch keys"))


@pytest.mark.exhaustive
def test_backup_restore_and_scrub_work_as_documented(first_cluster: FirstCluster) -> None:
    (backup,) = code_blocks(DOCS / "guides/run/backups.md", "Back up a node")
    (verify,) = code_blocks(DOCS / "guides/run/backups.md", "Verify a backup")
    restore, _ = code_blocks(DOCS / "guides/recover/restore.md", "From backups")[0].splitlines()
    (scrub,) = code_blocks(DOCS / "guides/run/monitoring.md", "Find damage on the disk")
    (read,) = code_blocks(DOCS / "guides/recover/undo.md", "Read a backup")
    commands = backup + verify + read + scrub + restore.replace("./n1", "./n1-again")
    run_shell(commands, first_cluster.directory, first_cluster.environment)
    assert (first_cluster.directory / "n1-again/store").exists()


@pytest.mark.long
def test_running_node_is_encrypted_as_documented(first_cluster: FirstCluster) -> None:
    (commands,) = code_blocks(DOCS / "guides/secure/encryption.md", "Encrypt the disk")
    commands = commands.replace("/mnt/keys", ".")
    commands = commands.replace("systemctl restart kvp2p", "kvp2p local restart n1")
    commands = commands.replace("# the node runs; exits with 9", "&& exit 1 || test $? = 9")
    run_shell(commands, first_cluster.directory, first_cluster.environment)
    status = json.loads(run_shell("kvp2p status --json", ROOT, first_cluster.environment))
    encrypted = [
        member["name"]
        for member in status["members"]
        if member["status"]["encryption"]["is_encrypted"]
    ]
    assert encrypted == ["n1"]


@pytest.mark.long
def test_first_cluster_writes_without_the_first_leader(first_cluster: FirstCluster) -> None:
    (commands,) = first_cluster.blocks
    run_shell("kvp2p put settings theme dark", ROOT, first_cluster.environment)
    printed = run_shell(commands, ROOT, first_cluster.environment)
    assert printed.startswith("dark")
    assert [line.split()[2] for line in printed.splitlines() if line.startswith("n1\t")] == [
        "voter"
    ]
    (program,) = code_blocks(DOCS / "guides/use/clients.md", "On the machine of a node", "python")
    program = program.replace("/tmp/kv", str(first_cluster.directory))  # noqa: S108
    printed = run_shell(f"python -c {shlex.quote(program)}", ROOT, first_cluster.environment)
    assert printed == "b'light'\n"


@pytest.mark.exhaustive
def test_documented_commands_keep_a_cluster_alive_that_loses_its_machines(
    shared: SharedCluster[FirstCluster],
) -> None:
    """Move the leadership, then lose one machine of three, and the leader of the other two."""
    first_cluster = shared.use_up()
    directory, environment = first_cluster.directory, first_cluster.environment

    def kill(node: str) -> str:
        return f"kvp2p local kill {node}\n"

    def run(commands: str) -> str:
        # Without a terminal, the commands cannot ask. `status` reports problems by its exit code.
        commands = re.sub(r"(kvp2p \w+ (remove|force) \w+)", r"\1 --yes", commands)
        commands = re.sub(r"(kvp2p status) ", r"\1 || true ", commands)
        return run_shell(f"exec 2>&1\n{commands}", directory, environment)

    voters, acknowledge = code_blocks(DOCS / "guides/run/members.md", "Choose the voters")
    (ready,) = code_blocks(DOCS / "guides/run/monitoring.md", "Health checks")
    run((voters + acknowledge + ready).replace("curl ", "curl -sS --fail "))
    run("kvp2p leader acknowledge majority")
    wait, move = code_blocks(DOCS / "guides/run/maintenance.md", "Planned maintenance")
    assert "n2 leads. It took" in run(wait + move)
    machines = DOCS / "guides/recover/machines.md"
    (one_lost,) = code_blocks(machines, "A member is lost")
    (most_lost,) = code_blocks(machines, "A majority of the voters is lost")
    journal = "".join(code_blocks(DOCS / "guides/recover/new-epoch.md", "Recover lost writes"))
    printed = run(kill("n3") + one_lost)
    assert "n3 (" in printed
    assert "Removed n3." in printed
    assert "All 2 members answer." in printed
    printed = run(kill("n2") + most_lost + journal)
    assert "No member can lead without n2" in printed
    assert "Writes that only n2 has may be lost." in printed
    assert "n1 leads. It took" in printed
    assert "Removed n2." in printed
    assert "No journal has rows." in printed


@pytest.mark.exhaustive
def test_second_machine_joins_as_documented(tmp_path: Path) -> None:
    first, create, second = (
        block.replace("10.0.0.1", "127.83.0.1")
        for block in code_blocks(DOCS / "guides/run/members.md", "Add a machine")
    )
    (tmp_path / "second").mkdir()
    init, serve = first.splitlines()
    token = re.findall(r"kv_[\w-]+", run_shell(init, tmp_path, shell_environment()))[0]
    with serving(serve, tmp_path, "http://127.83.0.1:8787"):
        terminal = create.replace("kv_...", token)
        join_token = run_shell(terminal, tmp_path, shell_environment()).strip()
        init, serve = second.replace("TOKEN", join_token).splitlines()
        run_shell(init, tmp_path / "second", shell_environment())
        # The second node listens at the address from which this machine reaches the first one.
        with serving(serve, tmp_path / "second", "http://127.0.0.1:8787"):
            terminal = terminal.replace("kvp2p join-token create", "kvp2p status")
            table = run_shell(terminal, tmp_path, shell_environment()).splitlines()
            assert [line.split()[0] for line in table] == ["NODE", "n1", "n2"]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_documented_commands_restore_a_cluster_whose_machines_are_all_lost(
    short_tmp_path: Path,
) -> None:
    folder = short_tmp_path
    url = "http://127.0.0.1:8787"
    before, after, one_namespace = (
        block.replace("s3://bucket/kv", (folder / "bucket").as_uri()).replace(
            "10.0.0.1", "127.0.0.1"
        )
        for page, heading in (
            ("guides/run/archive.md", "Start it"),
            ("guides/recover/restore.md", "From the archive"),
            ("guides/recover/undo.md", "Read the archive"),
        )
        for block in code_blocks(DOCS / page, heading)
    )
    restore, serve = after.splitlines()
    printed = run_shell("kvp2p init --dir ./n1", folder, shell_environment())
    environment = shell_environment(KVP2P_TOKEN=re.findall(r"kv_[\w-]+", printed)[0])
    write = "kvp2p namespace create settings; kvp2p put settings theme"
    wait = "until [[ $(kvp2p archive status) == *'it has all writes'* ]]; do sleep 0.1; done"
    with serving(serve, folder, url):
        run_shell(f"{write} dark\n{before}", folder, environment)
        then = json.loads(run_shell("kvp2p archive status --json", folder, environment))[
            "latest_ms"
        ]
        run_shell(f"{write} light\n{wait}", folder, environment)
    run_shell(f"rm -r n1\n{restore}", folder, environment)
    with serving(serve, folder, url):
        assert run_shell(f"{wait}\nkvp2p get settings theme", folder, environment) == "light"
        one_namespace = one_namespace.replace("3 days ago", format_time(then))
        commands = (
            one_namespace.replace("--replace", "--replace --yes") + "kvp2p get settings theme"
        )
        assert run_shell(commands, folder, environment).endswith("dark")


@pytest.mark.slow
@pytest.mark.long
def test_first_node_works_as_the_tutorials_say(tmp_path: Path) -> None:
    document = DOCS / "tutorials/getting-started.md"
    init, serve = code_blocks(document, "Start a node")[0].splitlines()
    token = re.findall(r"kv_[\w-]+", run_shell(init, tmp_path, shell_environment()))[0]
    commands = code_blocks(document, "Store a value")[0].replace("kv_...", token)
    (program,) = code_blocks(document, "Store a value", "python")
    with serving(serve, tmp_path, "http://127.0.0.1:8787"):
        commands += f"python -c {shlex.quote(program)}"
        assert run_shell(commands, tmp_path, shell_environment()).endswith("darkdarkb'dark'\n")
        tutorial = (DOCS / "tutorials/first-flag.md").read_text(encoding="utf-8")
        commands = "".join(re.findall(r"```sh\n(.*?)```", tutorial, re.DOTALL))
        printed = run_shell(commands, tmp_path, shell_environment(KVP2P_TOKEN=token))
        answer = re.compile(r'"value":\w+')
        assert answer.findall(printed) == answer.findall(commands) != []


@pytest.mark.slow
@pytest.mark.long
def test_values_go_to_a_bucket_as_documented(short_tmp_path: Path) -> None:
    folder = short_tmp_path
    page = DOCS / "guides/run/bucket.md"
    headings = ("Set it up", "Move a namespace", "Find damage")
    blocks = [block for heading in headings for block in code_blocks(page, heading)]
    commands = "\n".join(blocks).replace("s3://bucket/values", (folder / "bucket").as_uri())
    data_port, mesh_port = choose_ports(2)
    init = f"kvp2p init --dir ./n1 --data-port {data_port} --mesh-port {mesh_port}"
    token = re.findall(r"kv_[\w-]+", run_shell(init, folder, shell_environment()))[0]
    url = f"http://127.0.0.1:{data_port}"
    with serving("kvp2p serve --dir ./n1", folder, url):
        environment = shell_environment(KVP2P_URL=url, KVP2P_TOKEN=token)
        run_shell(f"kvp2p namespace create settings\n{commands}", folder, environment)
    assert len(list(folder.glob("bucket/*/objects/*/*"))) == 2
