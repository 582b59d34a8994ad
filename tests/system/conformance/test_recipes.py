"""The recipes of kvp2p/docs/guides/use/cloudflare.md and the examples work as documented, with
other ports and ids.

They use HTTPS. The tests of bindings and SDKs in this folder use plain HTTP.
"""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Final

import httpx
import pytest

from kvp2p.store.reads.cached_values import CACHE_DIRECTORY
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.bucket import disk_bytes
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import NPM, installed, workerd_program
from tests.documents.pages import ROOT, code_blocks, run_shell, shell_environment
from tests.system.cluster.rig import running_cluster
from tests.system.conformance.recipes import (
    EXAMPLES,
    SETTINGS,
    environment,
    example,
    https_url,
    running_worker,
)
from tests.system.conformance.running import COMPATIBILITY_DATE, running, wrangler_variables
from tests.waiting import wait_until

pytestmark = pytest.mark.long

DOCUMENT: Final = ROOT / "kvp2p/docs/guides/use/cloudflare.md"


def recipe(title: str, language: str = "sh") -> str:
    """Return all code in the given language from the section with this title."""
    _, _, section = DOCUMENT.read_text(encoding="utf-8").partition(f"\n## {title}\n")
    section, _, _ = section.partition("\n## ")
    blocks = section.split(f"```{language}\n")[1:]
    return "\n".join(block.partition("```")[0] for block in blocks)


def wait_for_text(client: httpx.Client, path: str, expected: str) -> None:
    """Repeat a request until its response has this text.

    It takes a moment until a write has reached another node, or until workerd has loaded a changed
    Worker.
    """

    def has_text() -> bool:
        # workerd closes its connections when it loads a changed Worker.
        with suppress(httpx.TransportError):
            return client.get(path).text == expected
        return False

    wait_until(has_text)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a folder with a Worker and the npm packages that the recipes use."""
    (tmp_path / "worker.js").write_text(recipe("Workers", "js"))
    (tmp_path / "node_modules").symlink_to(installed(NPM) / "node_modules")
    return tmp_path


def test_worker_reads_from_a_node_and_is_loaded_again_after_a_change(
    conformance_cluster: Cluster, project: Path
) -> None:
    variables = environment(conformance_cluster)
    (command,) = (line for line in recipe("Workers").splitlines() if line.startswith("kvp2p dev"))
    with running_worker(command.replace("=settings", "=recipes"), variables, project) as worker:
        for theme in ("dark", "light"):
            run_shell(
                f"kvp2p put recipes theme {theme}", project, environment(conformance_cluster, "n3")
            )
            wait_for_text(worker, "/theme", theme)
        text = (project / "worker.js").read_text()
        (project / "worker.js").write_text(
            text.replace("await env.KV.get", "`new: ` + await env.KV.get")
        )
        wait_for_text(worker, "/theme", "new: light")


def test_documented_workerd_service_is_the_one_that_kvp2p_dev_writes(
    conformance_cluster: Cluster, project: Path
) -> None:
    variables = environment(conformance_cluster)
    variables["KVP2P_URL"] = variables["KVP2P_URL"].replace("https:", "http:")
    printed = run_shell("kvp2p dev worker.js --bind KV=recipes --print-config", project, variables)
    code = recipe("Workers", "capnp").replace(
        "127.0.0.1:8787", variables["KVP2P_URL"].removeprefix("http://")
    )
    code = code.replace("kv_...", variables["KVP2P_TOKEN"]).replace('"settings"', f'"{SETTINGS}"')
    assert "".join(code.split()) in "".join(printed.split())


@pytest.mark.exhaustive
def test_namespace_with_its_own_port_or_socket_needs_no_headers(project: Path) -> None:
    (command,) = (line for line in recipe("Workers").splitlines() if line.startswith("kvp2p serve"))
    port, worker_port = choose_ports(2)
    with running_cluster(1) as cluster:
        variables = environment(cluster, "n1")
        run_shell(
            "kvp2p namespace create settings; kvp2p namespace create texts", project, variables
        )
        directory = str(cluster.node("n1").directory)
        cluster.node("n1").stop()
        command = (
            command.replace("./n1", directory)
            .replace("8801", str(port))
            .replace("texts.sock", f"{cluster.directory}/texts.sock")
        )
        with running(shlex.split(command), port, cwd=project, env=variables):
            config = f"""using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "main", worker = .main),
    (name = "port", external = (address = "127.0.0.1:{port}", http = ())),
    (name = "socket", external = (address = "unix:{cluster.directory}/texts.sock", http = ())),
  ],
  sockets = [(name = "http", address = "127.0.0.1:{worker_port}", http = (), service = "main")],
);
const main :Workerd.Worker = (
  modules = [(name = "both.js", esModule = embed "both.js")],
  compatibilityDate = "{COMPATIBILITY_DATE}",
  bindings = [(name = "SETTINGS", kvNamespace = "port"), (name = "TEXTS", kvNamespace = "socket")],
);
"""
            (project / "config.capnp").write_text(config)
            (project / "both.js").write_text("""export default { async fetch(request, env) {
  await env.SETTINGS.put("theme", "dark");
  await env.TEXTS.put("theme", "Farbe");
  return new Response(`${await env.SETTINGS.get("theme")} ${await env.TEXTS.get("theme")}`);
} };""")
            serve = [workerd_program(project / "node_modules"), "serve", "config.capnp"]
            with running(serve, worker_port, cwd=project) as url:
                assert httpx.get(url).text == "dark Farbe"
            assert run_shell("kvp2p get texts theme", project, variables) == "Farbe"


def run_miniflare(cluster: Cluster, project: Path, code: str) -> str:
    """Run a program like the recipe for Miniflare, and return what it prints."""
    code = code.replace("http://127.0.0.1:8787", https_url(cluster))
    (project / "program.mjs").write_text(code.replace("=settings", "=recipes"))
    return run_shell("node program.mjs", project, environment(cluster))


@pytest.mark.parametrize("package", ["miniflare", "miniflare-4"])
def test_two_bindings_of_miniflare_write_to_their_own_namespaces(
    conformance_cluster: Cluster, project: Path, package: str
) -> None:
    variables = environment(conformance_cluster)
    texts = f"texts-of-{package}"
    run_shell(f"kvp2p namespace create {texts}; kvp2p put recipes theme light", project, variables)
    code = recipe("Miniflare", "js").replace("=texts", f"={texts}")
    if package == "miniflare-4":
        code = code.replace(", convertV4MiniflareOptions", "")
        code = code.replace("convertV4MiniflareOptions", "").replace('"miniflare"', f'"{package}"')
    assert run_miniflare(conformance_cluster, project, code) == "dark\n"
    assert run_shell("kvp2p get recipes theme", project, variables) == "dark"
    assert run_shell(f"kvp2p get {texts} theme", project, variables) == "Farbe"


def test_binding_that_the_url_of_miniflare_does_not_name_throws(
    conformance_cluster: Cluster, project: Path
) -> None:
    code = recipe("Miniflare", "js").replace("&TEXTS=texts", "")
    code = code.replace('"Farbe")', '"Farbe").catch((error) => console.log(error.message))')
    error, theme = run_miniflare(conformance_cluster, project, code).splitlines()
    assert error.startswith(
        "KV PUT failed: 400 the proxy URL names no namespaces for the binding 'TEXTS';"
    )
    assert theme == "dark"


def test_url_of_miniflare_with_a_namespace_in_its_path_throws_and_shows_the_right_form(
    conformance_cluster: Cluster, project: Path
) -> None:
    variables = environment(conformance_cluster)
    run_shell("kvp2p put recipes theme light", project, variables)
    code = recipe("Miniflare", "js").replace("?KV=settings&TEXTS=texts", "/recipes")
    code = re.sub(r'("dark"|"Farbe")\)', r"\1).catch((error) => console.log(error.message))", code)
    code = re.sub(r".*dispatchFetch.*", "", code)
    errors = run_miniflare(conformance_cluster, project, code).splitlines()
    assert [error.rpartition(" ")[2] for error in errors] == 2 * [
        "/proxy/TOKEN?BINDING=NAMESPACE&BINDING=NAMESPACE"
    ]
    assert run_shell("kvp2p get recipes theme", project, variables) == "light"


@pytest.mark.exhaustive
def test_documented_wrangler_commands_write_to_a_node(
    conformance_cluster: Cluster, project: Path
) -> None:
    state = conformance_cluster.state
    (project / "settings.json").write_text('[{"key": "of-wrangler", "value": "many"}]')
    variables = environment(conformance_cluster) | wrangler_variables(project)
    code = recipe("wrangler").replace("http://127.0.0.1:8787", https_url(conformance_cluster))
    code = code.replace("ACCOUNT_ID=...", f"ACCOUNT_ID={state.account_id}").replace(
        "create labels", "create wranglers"
    )
    run_shell(code.replace("--namespace-id ID", f"--namespace-id {SETTINGS}"), project, variables)
    assert run_shell("kvp2p get recipes of-wrangler", project, variables) == "many"
    assert run_shell("kvp2p get recipes theme", project, variables) == "dark"


def test_python_sdk_reads_the_value_that_it_wrote(
    conformance_cluster: Cluster, tmp_path: Path
) -> None:
    code = recipe("SDKs", "python").replace("http://127.0.0.1:8787", https_url(conformance_cluster))
    (tmp_path / "program.py").write_text(code)
    python = installed("cloudflare-5") / "bin" / "python"
    assert (
        run_shell(f"{python} program.py", tmp_path, environment(conformance_cluster)) == "b'dark'\n"
    )


def test_typescript_sdk_reads_the_value_that_it_wrote(
    conformance_cluster: Cluster, project: Path
) -> None:
    code = recipe("SDKs", "ts").replace("http://127.0.0.1:8787", https_url(conformance_cluster))
    more = """
const { account_id: account, namespace_id: id } = namespace;
await client.kv.namespaces.bulkUpdate(
    id, { account_id: account, body: [{ key: "of-sdk", value: "v", metadata: { a: 1 } }] },
);
for await (const key of client.kv.namespaces.keys.list(
    id, { account_id: account, prefix: "of-sdk" },
)) console.log(key.metadata);
for await (const space of client.kv.namespaces.list({ account_id: account }))
    if (space.id === id) console.log(space.title);
for await (const listed of client.accounts.list()) console.log(listed.id === account);
"""
    (project / "program.mjs").write_text(code + more)
    printed = run_shell("node program.mjs", project, environment(conformance_cluster))
    assert printed == "dark\n{ a: 1 }\nrecipes\ntrue\n"


@pytest.mark.exhaustive
def test_way_back_to_cloudflare_keeps_values_metadata_and_expiry(
    conformance_cluster: Cluster, project: Path
) -> None:
    """A node plays Cloudflare. It also refuses an expiry within 60 s."""
    variables = environment(conformance_cluster) | wrangler_variables(project)
    variables["CLOUDFLARE_API_BASE_URL"] = f"{https_url(conformance_cluster)}/client/v4"
    kept = [
        {"key": "a/b é", "value": "text", "metadata": [1], "expiration": 4_000_000_000},
        {"key": "binary", "value": "/wA=", "base64": True},
    ]
    soon = {"key": "soon", "value": "gone", "expiration_ttl": 59}
    (project / "keys.json").write_text(json.dumps([*kept, soon]))
    prepare = """
        kvp2p namespace create leaving >&2
        kvp2p import leaving keys.json
        kvp2p put leaving .kvp2p/rollout '{}' >&2
        kvp2p namespace create returned --json
    """
    returned = json.loads(run_shell(prepare, project, variables))["id"]
    guide = DOCUMENT.with_name("move-from-cloudflare.md")
    (commands,) = code_blocks(guide, "The way back")
    commands = commands.replace("export sessions", "export leaving").replace("NEW_ID", returned)
    run_shell(commands, project, variables)
    assert json.loads(run_shell("kvp2p export returned", project, variables)) == kept


# --- the examples


@contextmanager
def running_example(name: str, cluster: Cluster) -> Iterator[httpx.Client]:
    data, run = example(name)
    variables = environment(cluster)
    run_shell("\n".join(data), ROOT, variables)
    program = workerd_program(installed(NPM) / "node_modules")
    with running_worker(f"{run} --workerd {program}", variables, ROOT) as client:
        yield client


@pytest.mark.exhaustive
def test_texts_example_answers_in_the_language_of_the_request(conformance_cluster: Cluster) -> None:
    with running_example("texts", conformance_cluster) as worker:
        german = worker.get("/greeting", headers={"Accept-Language": "de-AT,de;q=0.9"})
        assert (german.text, german.headers["content-language"]) == ("Guten Tag", "de")
        assert (
            worker.get("/greeting", headers={"Accept-Language": "ja"}).headers["content-language"]
            == "en"
        )
        many = ",".join(map("".join, product("nopqrstuvwx", repeat=2)))
        for header, text in (("DE ;q=1", "Guten Tag"), (many, "Good day"), ("x" * 600, "Good day")):
            assert worker.get("/greeting", headers={"Accept-Language": header}).text == text
        for missing in ("/nothing", "/%zz", "/" + "é" * 300):
            assert worker.get(missing).status_code == 404


def test_session_of_the_sessions_example_ends_with_the_logout(conformance_cluster: Cluster) -> None:
    with running_example("sessions", conformance_cluster) as worker:
        assert worker.get("/").status_code == 401
        assert worker.post("/login", params={"name": "ada"}).json() == {"name": "ada", "visits": 0}
        assert [worker.get("/").json()["visits"] for _ in range(3)] == [1, 2, 3]
        assert "Max-Age=3600" in worker.get("/").headers["set-cookie"]
        cookie = dict(worker.cookies)
        assert worker.post("/logout").status_code == 200
        worker.cookies.update(cookie)
        assert worker.get("/").status_code == 401


@pytest.mark.exhaustive
def test_site_example_sends_content_types_and_answers_304_to_a_known_etag(
    conformance_cluster: Cluster, tmp_path: Path
) -> None:
    with running_example("site", conformance_cluster) as worker:
        page = worker.get("/")
        assert page.headers["content-type"] == "text/html; charset=utf-8"
        assert page.content == (ROOT / "scripts/examples/site/public/index.html").read_bytes()
        style = worker.get("/style.css")
        assert style.headers["content-type"] == "text/css; charset=utf-8"
        again = worker.get("/style.css", headers={"If-None-Match": style.headers["etag"]})
        assert (again.status_code, again.content) == (304, b"")
        for missing in ("/no.html", "/%zz", "/" + "é" * 300):
            assert worker.get(missing).status_code == 404
        variables = environment(conformance_cluster)
        etag = '"undefined"'
        for text in ("old", "new"):
            run_shell(f"kvp2p put site put.html {text}", ROOT, variables)
            page = worker.get("/put.html", headers={"If-None-Match": etag})
            assert (page.text, page.headers["content-type"]) == (text, "text/html; charset=utf-8")
            etag = page.headers.get("etag", etag)
        (tmp_path / "-a b.txt").write_text("Café")
        upload = "scripts/examples/site/upload site"
        run_shell(f"{upload} {tmp_path} && ! {upload} ''", ROOT, variables)
        assert worker.get("/-a b.txt").headers["content-type"] == "text/plain; charset=utf-8"


@pytest.mark.exhaustive
def test_site_example_serves_more_than_its_node_holds(short_tmp_path: Path) -> None:
    section = EXAMPLES.partition("## A site that is larger")[2]
    section = section.replace("/tmp/", f"{short_tmp_path}/")  # noqa: S108  it is replaced
    start, load, _ = re.findall(r"```sh\n(.*?)\n```", section, re.DOTALL)
    upload, _, serve = load.rpartition("\n")
    cluster = Cluster(directory=short_tmp_path / "big")
    files = short_tmp_path / "big-site"
    try:
        run_shell(start, ROOT, shell_environment())
        variables = environment(cluster, "n1")
        run_shell(upload, ROOT, variables)
        program = workerd_program(installed(NPM) / "node_modules")
        with running_worker(f"{serve} --workerd {program}", variables, ROOT) as worker:
            for path in 2 * sorted(files.iterdir()):
                assert worker.get(f"/{path.name}").content == path.read_bytes()
        node = cluster.node("n1").directory
        assert 0 < disk_bytes(node / CACHE_DIRECTORY) <= 2_000_000
        assert 2 * disk_bytes(node) < 16_000_000 < disk_bytes(short_tmp_path / "big-bucket")
    finally:
        cluster.stop()
