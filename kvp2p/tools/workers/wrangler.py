"""Runs the wrangler of a project, which reads its configuration and bundles its code.

Keeps true: wrangler needs no account, and uploads nothing.
In and out: a project in; what `wrangler deploy` would upload out. Raises Failure.
Source: `wrangler deploy --dry-run --outfile`, which writes the multipart body of the upload.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvp2p.path_checks import is_file
from kvp2p.tools.failures import REFUSED, Failure, usage
from kvp2p.tools.output import say

_VARIABLES: Final = {
    "WRANGLER_SEND_METRICS": "false",
    "WRANGLER_SEND_ERROR_REPORTS": "false",
    "WRANGLER_HIDE_BANNER": "true",  # the banner asks npm for a newer version
    "FORCE_COLOR": "0",
    "OPEN_NEXT_DEPLOY": "true",  # or wrangler starts OpenNext's command, which uploads the cache
}
_VERSION_MIN: Final = (3, 114)  # the oldest that was tried
_RUN_S_MAX: Final = 1_200  # guess: wrangler also runs the custom build of a project
_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")


class UploadPart(NamedTuple):
    """A module, or the file of a binding."""

    content_type: str
    content: bytes


class WranglerUpload(NamedTuple):
    """A bundled project.

    `config` has the fields of `wrangler.jsonc`, and `configPath`. `metadata` is that of
    Cloudflare's API for scripts. `dev_secrets` are from `.dev.vars` or `.env`.
    """

    config: dict[str, Any]
    metadata: dict[str, Any]
    parts: dict[str, UploadPart]
    dev_secrets: dict[str, str]


def bundle(project: Path, environment: str | None) -> WranglerUpload:
    """Bundle the project in a folder, for an environment of its configuration."""
    node, package = _find_programs(project)
    with tempfile.TemporaryDirectory(prefix="kvp2p-build-") as folder:
        settings, body = Path(folder, "project.json"), Path(folder, "upload")
        reader = Path(__file__).with_name("read_project.cjs")
        _run(project, node, reader, package, settings, *([environment] if environment else []))
        found = json.loads(settings.read_bytes())
        if not found["config"].get("configPath"):
            usage(f"{project} has no wrangler.toml, wrangler.json or wrangler.jsonc")
        deploy = ("deploy", "--dry-run", "--outfile", body)
        options = ["--env", environment] if environment else []
        _run(project, node, package / "bin/wrangler.js", *deploy, *options)
        parts = _parts_of(body.read_bytes())
    metadata = json.loads(parts.pop("metadata").content)
    return WranglerUpload(found["config"], metadata, parts, found["devSecrets"])


def _find_programs(project: Path) -> tuple[str, Path]:
    """Return Node.js, and the folder of wrangler's package: the project's, or that on PATH."""
    if (node := shutil.which("node")) is None:
        advice = "Install Node.js 22 or newer. Only building needs it, not `kvp2p worker serve`."
        raise Failure(REFUSED, "no_wrangler", "wrangler needs `node` on PATH", advice)
    folder = project.resolve()
    places = [above / "node_modules/wrangler" for above in (folder, *folder.parents)]
    if on_path := shutil.which("wrangler"):
        places.append(Path(on_path).resolve().parent.parent)
    too_old = ""
    for place in places:
        if is_file(place / "bin/wrangler.js"):
            version = json.loads((place / "package.json").read_bytes())["version"]
            if tuple(map(int, version.split(".")[:2])) >= _VERSION_MIN:
                if too_old:
                    say(f"{too_old}. Using {version} in {place}.")
                return node, place
            too_old = too_old or f"wrangler {version} in {place} is too old"
    if too_old:
        advice = "Run `npm install --global wrangler`. The project can stay as it is."
        raise Failure(REFUSED, "no_wrangler", too_old, advice)
    message = f"wrangler is neither in a node_modules folder of {project} or above, nor on PATH"
    advice = "Run `npm install` in the project, or `npm install --save-dev wrangler`."
    raise Failure(REFUSED, "no_wrangler", message, advice)


def _run(project: Path, *command: str | Path) -> None:
    try:
        done = subprocess.run(
            command,
            cwd=project,
            env={**os.environ, **_VARIABLES},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=_RUN_S_MAX,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        message = f"wrangler has not ended within {_RUN_S_MAX} s"
        advice = "Run `npx wrangler deploy --dry-run` in the project to see where it waits."
        raise Failure(REFUSED, "build_failed", message, advice) from error
    if done.returncode:
        output = _COLOUR.sub("", done.stdout.decode(errors="replace")).strip()
        lacks_files = re.search("was not found|does not exist|Missing entry-point", output)
        advice = "If the project uses a framework, run its build first." if lacks_files else ""
        raise Failure(REFUSED, "build_failed", f"wrangler has failed:\n{output}", advice)


def _parts_of(body: bytes) -> dict[str, UploadPart]:
    """Return the parts of a multipart body by their names. Its first line is the boundary."""
    boundary, _, rest = body.partition(b"\r\n")
    parts = {}
    for part in rest.split(b"\r\n" + boundary)[:-1]:
        head, _, content = part.partition(b"\r\n\r\n")
        fields = dict(
            re.findall(
                r'(?:; |^)(name|Content-Type)(?:="|: )([^"\r]*)', head.decode(), re.MULTILINE
            )
        )
        parts[fields["name"]] = UploadPart(fields.get("Content-Type", ""), content)
    return parts
