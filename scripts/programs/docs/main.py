"""Build a site with navigation and search from kvp2p/docs, in build/site.

The lists in kvp2p/docs/README.md are the navigation. The build fails for a page that is not listed,
and for a link to a missing file or heading. Any web server can serve the result, under any path.
The first run installs the generator, Zensical, into .clients.

Exit status: 0 the site was built; 1 it was not built, or cannot be served; 2 wrong usage.
"""

import json
import shutil
import sys
import tempfile
import tomllib
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from scripts.programs import ROOT
from scripts.programs.command_line import program_parser
from scripts.programs.docs.pages import copy_pages, read_navigation
from scripts.programs.failures import CannotError
from scripts.programs.release.programs import run
from scripts.programs.third_party.installing import ZENSICAL, installed

HERE: Final = Path(__file__).parent
SITE: Final = ROOT / "build/site"


def build_site(root: Path, site: Path) -> None:
    """Replace `site` by the site of a checkout. Raises CannotError for a fault in the pages."""
    settings = tomllib.loads((HERE / "site.toml").read_text(encoding="utf-8"))
    settings["nav"] = read_navigation(root)
    with tempfile.TemporaryDirectory(prefix="kvp2p-docs-") as folder:
        work = Path(folder)
        copy_pages(root, work / "docs")
        shutil.copy(HERE / "site.css", work / "docs")
        (work / "mkdocs.yml").write_text(json.dumps(settings))  # JSON is valid YAML
        run(installed(ZENSICAL) / "bin/zensical", "build", "--strict", cwd=work)
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(work / "site", site)


def open_server(site: Path, port: int) -> ThreadingHTTPServer:
    """Listen on 127.0.0.1. Raises CannotError if the port is invalid or in use."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(site))
    try:
        return ThreadingHTTPServer(("127.0.0.1", port), handler)
    except (OSError, OverflowError) as error:
        raise CannotError(f"cannot listen on port {port}: {error}; use another --port") from error


def main() -> int:
    parser = program_parser("docs", __doc__)
    parser.add_argument(
        "--serve", action="store_true", help="serve the site after the build, until Ctrl-C"
    )
    parser.add_argument(
        "--port", type=int, default=8000, help="the port for --serve (default: 8000)"
    )
    arguments = parser.parse_args()
    try:
        build_site(ROOT, SITE)
        print(f"The site is in {SITE}.")
        if arguments.serve:
            with open_server(SITE, arguments.port) as server, suppress(KeyboardInterrupt):
                print(f"Open http://127.0.0.1:{server.server_port}/", flush=True)
                server.serve_forever()
    except CannotError as error:
        print(f"docs: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
