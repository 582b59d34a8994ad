"""kvp2p.js under Node.js against real nodes, its types, and its examples."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.client import Unavailable
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import NPM, installed
from tests.client.cluster_steps import leader_then_stale_node
from tests.client.later_node import later_node
from tests.client.programs import CLIENTS, HERE, PACKAGE, first_line, printed_in_comments, run
from tests.client.rig import NOWHERE, CuttingProxy, javascript, json_lines
from tests.documents.pages import code_blocks
from tests.system.cluster.rig import let_lead


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder in which npm has installed the archive that `npm pack` makes."""
    folder = tmp_path_factory.mktemp("project")
    (folder / "package.json").write_text("{}")
    archive = run("npm", "pack", "--offline", "--silent", PACKAGE, folder=folder).strip()
    run("npm", "install", "--offline", "--no-audit", folder / archive, folder=folder)
    return folder


@pytest.mark.long
def test_module_passes_its_cases_against_real_nodes(
    space: str, urls: list[str], tmp_path: Path
) -> None:
    with (
        CuttingProxy(urls[0], b"HTTP/1.1") as loses,
        CuttingProxy(urls[0], b"4/middle") as cuts,
        later_node(urls[0]) as later,
    ):
        nodes = {"urls": urls, "space": space, "nowhere": NOWHERE}
        nodes |= {"losesAnswers": loses.url, "cutsGroups": cuts.url}
        nodes |= {"laterNode": later, "scratch": str(tmp_path)}
        run("node", "client_cases.mjs", NODES=json.dumps(nodes))


@pytest.mark.long
def test_ended_watch_disconnects_even_after_a_garbage_collection(
    space: str, urls: list[str]
) -> None:
    program = f"""
        import {{ Client }} from "{PACKAGE}/kvp2p.js";
        const kv = new Client({{ url: "{urls[0]}", token: process.env.KVP2P_TOKEN }});
        const events = kv.watch("{space}");
        await events.next();
        for (let round = 0; round < 3; round++) {{
          gc();
          await new Promise((resolve) => setTimeout(resolve, 20));
        }}
        await events.return();
    """
    # An open connection would keep Node running.
    run("timeout", "60", "node", "--expose-gc", "--input-type=module", "--eval", program)


@pytest.mark.long
def test_examples_print_what_their_comments_say(
    project: Path, admin: Client, urls: list[str]
) -> None:
    (for_node,) = code_blocks(CLIENTS, "JavaScript", "js")
    (for_browsers,) = code_blocks(CLIENTS.with_name("browsers.md"), "Watch keys", "js")
    (project / "example.mjs").write_text(for_node)
    printed = run("node", "example.mjs", folder=project)
    assert printed.splitlines() == printed_in_comments(for_node)
    token = admin.url_token("shop", "flags/").token
    page = (
        for_browsers.replace("./kvp2p.js", "kvp2p")
        .replace("settings", "shop")
        .replace("/kv-token", f"data:,{token}")
        .replace("https://kv.example:8787", urls[0])
    )
    (project / "page.mjs").write_text(page)
    assert [first_line("node", str(project / "page.mjs"))] == printed_in_comments(page)


@pytest.mark.long
def test_types_accept_right_uses_and_reject_wrong_ones(project: Path) -> None:
    shutil.copy(HERE / "typed_use.mts", project)
    options = ("--strict", "--noEmit", "--module", "nodenext", "--target", "es2022")
    run(installed(NPM) / "node_modules/.bin/tsc", *options, "typed_use.mts", folder=project)


@pytest.mark.long
def test_documented_mirrors_start_from_each_others_file_without_a_node(
    project: Path, admin: Client, space: str
) -> None:
    admin.put(space, "flags/beta", "on")
    programs = []
    for language, runner, name in (("python", sys.executable, "m.py"), ("js", "node", "m.mjs")):
        [text] = code_blocks(CLIENTS, "A copy in the program", language)
        (project / name).write_text(text.replace("settings", space))
        programs.append(((runner, name), printed_in_comments(text)))
    for (saver, printed), (starter, printed_alone) in (programs, programs[::-1]):
        assert run(*saver, folder=project).splitlines() == printed
        assert run(*starter, folder=project, KVP2P_URL=NOWHERE).splitlines() == printed_alone
        assert (project / "flags.json").stat().st_mode & 0o777 == 0o600
        (project / "flags.json").unlink()


AS_ANOTHER_USER = """
const { Client } = await import(process.argv[1]);
const [space, file, url] = process.argv.slice(2);
process.geteuid = () => process.getuid() + 1;
const client = new Client({ url, token: "any", retrySeconds: 0 });
await client.mirror(space, "", { file }).then((mirror) => mirror.close(), console.log);
"""


@pytest.mark.long
def test_mirrors_ignore_the_file_of_another_user_in_a_shared_folder(
    admin: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.mirror(space, file=(file := tmp_path / "copy")).close()
    node = ("node", "--input-type=module", "-e", AS_ANOTHER_USER, (PACKAGE / "kvp2p.js").as_uri())
    monkeypatch.setattr("os.geteuid", lambda: file.stat().st_uid + 1)
    with Client(NOWHERE, retry_s=0) as offline:
        offline.mirror(space, file=file)
        assert not run(*node, space, str(file), NOWHERE, folder=tmp_path)
        tmp_path.chmod(0o1777)
        with pytest.raises(Unavailable):
            offline.mirror(space, file=file)
        assert "ECONNREFUSED" in run(*node, space, str(file), NOWHERE, folder=tmp_path)


WATCHER = """
const { Client } = await import(process.argv[1]);
const [space, ...url] = process.argv.slice(2);
const server = new Client({ url, token: process.env.KVP2P_TOKEN });
const token = async () => (await server.urlToken(space, { expiresIn: 10 })).token;
const onBreak = ({ code }) => console.log(JSON.stringify({ type: "break", code }));
for await (const event of new Client({ url, token }).watch(space, { onBreak })) {
  console.log(JSON.stringify(event));
}
"""


@pytest.mark.exhaustive
def test_watch_outlives_its_url_token_and_its_node(
    cluster: Cluster, admin: Client, space: str, urls: list[str]
) -> None:
    let_lead(cluster, "n1")
    program = ("node", "--input-type=module", "-e", WATCHER, (PACKAGE / "kvp2p.js").as_uri())
    with json_lines(*program, space, urls[2], urls[1]) as lines:
        assert next(lines)["type"] == "ready"
        assert next(lines) == {"type": "break", "code": "unauthorized"}
        written = [admin.put(space, "before", "")]
        with cluster.kill("n3"):
            written.append(admin.put(space, "after", ""))
            versions = (line["version"] for line in lines if line["type"] == "put")
            assert [next(versions), next(versions)] == written


@pytest.mark.long
def test_only_reads_of_the_written_namespace_wait(
    cluster: Cluster, admin: Client, space: str
) -> None:
    admin.put(space, "price", "7")
    sales, orders = (admin.create_namespace(f"{space} ü%/{number}") for number in range(2))
    with (
        leader_then_stale_node(cluster) as (urls, lose_leader),
        javascript(
            urls, cluster.token, "const c = new Client({url, token, retrySeconds: 0});"
        ) as js,
    ):
        assert len(js(f"c.put('{sales.title}', 'k', '1')")) == 40
        assert js(f"c.putMany('{orders.id}', [['k', '1']]).then((all) => all.size)") == 1
        lose_leader()
        for name in (sales.title, sales.id, orders.title, orders.id):
            # The error is that of the node which was asked last.
            assert js(f"c.get('{name}', 'k')") in ("not_caught_up", "unreachable")
            assert js(f"c.get('{space}', 'price')") == "7"
