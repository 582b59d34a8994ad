"""Turns what wrangler would upload into a release.

Decides: which parts of a project kvp2p can serve. Each other one stops the build, unless the user
leaves it out by its name. A folder of assets is public on purpose, and often has generated files
that git ignores. But if it is the project itself, such files are local ones, and stop the build.
Keeps true: a release has no file that Cloudflare would not get, and no file with local secrets.
The same project gives the same bytes, so an import writes only what has changed.
In and out: a `WranglerUpload` in; the files of `release.py` out. Raises Failure.
"""

import hashlib
import json
import posixpath
import re
import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final

import msgspec

from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.path_checks import exists, is_dir, is_file
from kvp2p.schema.status.edges import some_of
from kvp2p.tools.bulk.formats.git_ignored import GitCannotAnswer, ignored_among
from kvp2p.tools.failures import REFUSED, Failure, not_written, usage
from kvp2p.tools.ignore_patterns import IgnorePatterns
from kvp2p.tools.output import say
from kvp2p.tools.sync.safe_names import why_no_path
from kvp2p.tools.workers.release import (
    ASSETS,
    MANIFEST,
    MODULES,
    SITE,
    AssetRouting,
    BindingType,
    ModuleType,
    WorkerBinding,
    WorkerModule,
    WorkerRelease,
    write_manifest,
)
from kvp2p.tools.workers.wrangler import WranglerUpload, bundle

_MODULE_TYPES: Final[dict[str, ModuleType]] = {
    "application/javascript+module": "esModule",
    "application/javascript": "commonJsModule",
    "text/plain": "text",
    "application/octet-stream": "data",
    "application/wasm": "wasm",
    "application/json": "json",
}
_FILE_BINDINGS: Final[dict[str, BindingType]] = {
    "text_blob": "text_file",
    "data_blob": "data_file",
    "wasm_module": "wasm_file",
}
_FOREIGN_KINDS: Final = {
    "d1": "a D1 database",
    "d1_databases": "a D1 database",
    "r2_bucket": "an R2 bucket",
    "r2_buckets": "an R2 bucket",
    "durable_object_namespace": "Durable Objects",
    "queue": "a queue",
    "service": "another Worker",
}
# The names that `@cloudflare/kv-asset-handler` expects.
_SITE_BINDING: Final = "__STATIC_CONTENT"
_SITE_MANIFEST: Final = "__STATIC_CONTENT_MANIFEST"
_NOT_IN_SITE: Final = ("node_modules", ".*", "!.well-known")
_NOT_IN_ASSETS: Final = ("/.assetsignore", ".wrangler", ".git")
_HAS_SECRETS: Final = re.compile(r"(\.dev\.vars|\.env)(\.(?!example$|sample$).*)?")


def build_project(
    project: Path, to: Path, environment: str | None = None, without: Collection[str] = ()
) -> tuple[WorkerRelease, list[str]]:
    """Bundle a project into the directory `to`. An earlier release there stays if this fails.

    Return the release, and the names of the secrets in the project's .dev.vars.
    """
    if not is_dir(project):
        usage(f"there is no folder {project}")
    to = to.resolve()
    try:
        is_used = exists(to) and not is_file(to / MANIFEST) and any(to.iterdir())
    except OSError as error:
        usage(f"cannot use {to}: {error.strerror}")
    if is_used:
        usage(f"{to} is neither empty nor a release; name another directory")
    say("Bundling with wrangler.")
    upload = bundle(project, environment)
    try:
        to.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".kvp2p-build-", dir=to.parent) as scratch:
            (new := Path(scratch, "new")).mkdir()
            release = build_release(upload, new, without, not_assets=(Path(scratch), to))
            with suppress(FileNotFoundError):
                to.rename(Path(scratch, "old"))
            new.rename(to)
    except OSError as error:
        raise not_written(error.filename or to, error) from error
    return release, list(upload.dev_secrets)


def build_release(
    upload: WranglerUpload, folder: Path, without: Collection[str], not_assets: Sequence[Path] = ()
) -> WorkerRelease:
    """Write a release into an empty folder.

    `without` has the names of the parts to leave out. `not_assets` are the real paths of folders
    with releases, which may lie among the assets.
    """
    config, metadata = upload.config, upload.metadata
    bindings, foreign = _bindings_of(upload)
    _require_left_out(foreign | _triggers_of(config), without)
    bindings = {name: binding for name, binding in bindings.items() if name not in without}
    # For a project with only assets, wrangler adds a module that answers 404.
    modules = _write_modules(upload, folder) if config.get("main") else []
    base = Path(config["configPath"]).parent
    routing = None
    if assets := config.get("assets"):
        _write_assets(base / assets["directory"], base, folder, not_assets)
        known = {name: assets.get(name) for name in AssetRouting.__struct_fields__}
        routing = msgspec.convert(known, AssetRouting)
    if site := config.get("site"):
        _write_site(base / site["bucket"], base, site, folder, not_assets)
        bindings[_SITE_BINDING] = WorkerBinding("site")
        if "body_part" in metadata:
            bindings[_SITE_MANIFEST] = WorkerBinding("text_file", _SITE_MANIFEST)
        else:
            modules.append(WorkerModule(_SITE_MANIFEST, "text"))
    release = WorkerRelease(
        compatibility_date=metadata["compatibility_date"],
        compatibility_flags=metadata.get("compatibility_flags", []),
        modules=modules,
        bindings=bindings,
        assets=routing,
    )
    write_manifest(release, folder)
    return release


def _bindings_of(upload: WranglerUpload) -> tuple[dict[str, WorkerBinding], dict[str, str]]:
    """Return the bindings that kvp2p serves, and a description of each other one."""
    bindings, foreign = {}, {}
    for found in upload.metadata.get("bindings", []):
        name, kind = found["name"], found["type"]
        if kind == "inherit":  # a secret, or a resource that has no id yet
            kind = _section_of(name, upload.config)
        if kind in ("kv_namespace", "kv_namespaces"):
            bindings[name] = WorkerBinding("kv")
        elif kind in ("secret_text", "secrets"):
            bindings[name] = WorkerBinding("secret")
        elif kind == "plain_text":
            bindings[name] = WorkerBinding("text", found["text"])
        elif kind == "json":
            bindings[name] = WorkerBinding("json", json.dumps(found["json"]))
        elif kind == "assets":
            bindings[name] = WorkerBinding("assets")
        elif kind in _FILE_BINDINGS:
            bindings[name] = WorkerBinding(_FILE_BINDINGS[kind], posixpath.normpath(found["part"]))
        elif found.get("service") == upload.config["name"]:
            bindings[name] = WorkerBinding("self", found.get("entrypoint", ""))
        else:
            foreign[name] = _FOREIGN_KINDS.get(kind, f"a binding of the type {kind}")
    return bindings, foreign


def _section_of(name: str, config: Mapping[str, Any]) -> str:
    """Return the key under which the configuration declares a binding."""
    if name in config.get("secrets", {}).get("required", []):
        return "secrets"
    for key, section in config.items():
        for item in section if isinstance(section, list) else [section]:
            if isinstance(item, dict) and item.get("binding") == name:
                return key
    return "queue" if name in str(config.get("queues")) else "unknown"


def _triggers_of(config: Mapping[str, Any]) -> dict[str, str]:
    """Return a description of each part that has no binding, and that kvp2p would never call."""
    found = {}
    if crons := config.get("triggers", {}).get("crons"):
        found["crons"] = f"cron triggers ({', '.join(crons)})"
    for consumer in config.get("queues", {}).get("consumers", []):
        found[consumer["queue"]] = "a queue that the Worker consumes"
    for consumer in config.get("tail_consumers") or []:
        found[consumer["service"]] = "a Tail Worker"
    bound = {binding["class_name"] for binding in config["durable_objects"]["bindings"]}
    for name, export in (config.get("exports") or {}).items():
        if export.get("type") == "durable-object" and name not in bound:
            found[name] = "Durable Objects"
    return found


def _require_left_out(foreign: Mapping[str, str], without: Collection[str]) -> None:
    if missing := {name: kind for name, kind in foreign.items() if name not in without}:
        lines = "".join(f"\n  {name}: {kind}" for name, kind in missing.items())
        options = " ".join(f"--without {name}" for name in missing)
        raise Failure(
            REFUSED,
            "not_supported",
            f"kvp2p cannot serve these parts of the project:{lines}",
            f"If the application works without them, add: {options}",
        )
    for name, kind in foreign.items():
        say(f"Left out {name}: {kind}.")


def _write_modules(upload: WranglerUpload, folder: Path) -> list[WorkerModule]:
    """Write all parts of the upload. Return the modules, the main one first."""
    metadata = upload.metadata
    main = metadata.get("main_module") or metadata["body_part"]
    of_bindings = {binding.get("part") for binding in metadata.get("bindings", [])}
    modules = []
    for name in sorted(upload.parts, key=lambda name: (name != main, name)):
        part, path = upload.parts[name], posixpath.normpath(name)
        if part.content_type == "application/source-map":
            continue
        if part.content_type not in _MODULE_TYPES:
            message = f"the module {name} has the type {part.content_type}"
            advice = "kvp2p runs Workers in JavaScript, TypeScript and Wasm."
            raise Failure(REFUSED, "not_supported", message, advice)
        _place(folder / MODULES, path, len(part.content)).write_bytes(part.content)
        if name == metadata.get("body_part"):
            modules.append(WorkerModule(path, "serviceWorkerScript"))
        elif name not in of_bindings:
            modules.append(WorkerModule(path, _MODULE_TYPES[part.content_type]))
    return modules


def _write_assets(source: Path, project: Path, folder: Path, not_assets: Sequence[Path]) -> None:
    rules = source / ".assetsignore"
    lines = rules.read_text("utf-8-sig", "replace").splitlines() if is_file(rules) else []
    # Cloudflare reads these two files even if they are ignored.
    ignored = IgnorePatterns([*_NOT_IN_ASSETS, *lines, "!/_headers", "!/_redirects"])
    files = dict(_files_in(source, ignored, not_assets))
    included = IgnorePatterns(line[1:] for line in lines if line.startswith("!"))
    advice = f"Add a line for each to {rules}: its name to leave it out, or !NAME to publish it."
    _refuse_ignored(source, project, filterfalse(included.matches, files), advice)
    for name, path in files.items():
        if _HAS_SECRETS.fullmatch(path.name):
            message = f"{path} may have secrets, but would become a public asset"
            raise Failure(REFUSED, "bad_asset", message, f"Add {name} to {rules}.")
        shutil.copyfile(path, _place(folder / ASSETS, name, path.stat().st_size))


def _write_site(
    source: Path,
    project: Path,
    settings: Mapping[str, Any],
    folder: Path,
    not_assets: Sequence[Path],
) -> None:
    """Write each file under a key that changes with its content, and the manifest of these keys."""
    include, exclude = IgnorePatterns(settings["include"]), IgnorePatterns(settings["exclude"])
    keys = {}
    files = dict(_files_in(source, IgnorePatterns(_NOT_IN_SITE), not_assets))
    if not settings["include"]:
        advice = "Add each to site.exclude, or name the public files in site.include."
        _refuse_ignored(source, project, filterfalse(exclude.matches, files), advice)
    for name, path in files.items():
        if (include.matches(name) or not settings["include"]) and not exclude.matches(name):
            content = path.read_bytes()
            # The handler takes the media type from the end of the key.
            keys[name] = hashlib.sha256(content).hexdigest()[:20] + path.suffix
            _place(folder / SITE, keys[name], len(content)).write_bytes(content)
    manifest = json.dumps(keys).encode()
    _place(folder / MODULES, _SITE_MANIFEST, len(manifest)).write_bytes(manifest)


def _refuse_ignored(source: Path, project: Path, names: Iterable[str], advice: str) -> None:
    """Refuse the files that git ignores, if the folder of the assets contains the project."""
    root = source.resolve()
    if not project.resolve().is_relative_to(root):
        return
    try:
        ignored = ignored_among(root, (root / name for name in names))
    except GitCannotAnswer as error:
        message = f"cannot find out which assets git ignores: {error}"
        advice = "Make `git status` work in the project, or move the assets into a folder."
        raise Failure(REFUSED, "bad_asset", message, advice) from error
    if ignored:
        named = some_of(ignored, len(ignored))
        message = f"git ignores these paths, but they would become public assets: {named}"
        raise Failure(REFUSED, "bad_asset", message, advice)


def _files_in(
    source: Path, ignored: IgnorePatterns, not_assets: Sequence[Path], prefix: str = ""
) -> Iterator[tuple[str, Path]]:
    """Yield the name and the path of each file. A link could lead to a secret, so it is skipped."""
    for path in sorted(source.iterdir()):
        name = prefix + path.name + ("/" if is_dir(path) else "")
        if ignored.matches(name) or (is_dir(path) and path.resolve() in not_assets):
            continue
        if path.is_symlink():
            say(f"Skipped {path}: it is a link.")
        elif is_dir(path):
            yield from _files_in(path, ignored, not_assets, name)
        elif is_file(path):
            yield name, path


def _place(top: Path, name: str, size: int) -> Path:
    """Return where a file belongs, after making its folder. Check that it can become a key."""
    why = why_no_path(name)
    if size > VALUE_BYTES_MAX:
        why = f"it has {size} bytes; the limit is {VALUE_BYTES_MAX}"
    if why:
        advice = "Rename or remove it. For an asset, a line in .assetsignore is enough."
        message = f"{top.name}/{name} cannot be a part of a release: {why}"
        raise Failure(REFUSED, "bad_asset", message, advice)
    (top / name).parent.mkdir(parents=True, exist_ok=True)
    return top / name
