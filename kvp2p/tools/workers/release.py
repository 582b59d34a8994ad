"""A release of a Worker: the directory that `kvp2p worker build` writes, and `serve` runs.

    worker.json     the `WorkerRelease`
    modules/NAME    each module, and each file that is a binding
    assets/         the static assets, with `_headers` and `_redirects`
    site/           the values of the namespace of Workers Sites

Keeps true: a release is data from any writer of keys. It names no path outside itself, no address,
no namespace and no value of a secret. An unknown field is refused, because it may be a binding.
In and out: `read_release` raises StateRefused.
"""

import re
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, field

from kvp2p.core.formats import MapStruct
from kvp2p.path_checks import is_file
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.safe_names import why_no_path

MANIFEST: Final = "worker.json"
MODULES: Final = "modules"
ASSETS: Final = "assets"
SITE: Final = "site"
BINDING_NAME: Final = re.compile(r"[A-Za-z_$][A-Za-z0-9_$]*")

# The names of workerd's configuration. A `serviceWorkerScript` has the old syntax.
ModuleType = Literal[
    "esModule", "commonJsModule", "text", "data", "wasm", "json", "serviceWorkerScript"
]
# The `value` of a binding is:
#   text, json                         the variable, as text
#   text_file, data_file, wasm_file    the name of its file in `modules/`
#   self                               the entrypoint of this Worker, or "" for the default one
#   kv, secret, assets, site           ""
BindingType = Literal[
    "text", "json", "text_file", "data_file", "wasm_file", "self", "kv", "secret", "assets", "site"
]


class WorkerModule(MapStruct, frozen=True, forbid_unknown_fields=True):
    """A module. `name` is what other modules import."""

    name: str = field(name="name")
    type: ModuleType = field(name="type")


class WorkerBinding(MapStruct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What the Worker gets as `env.NAME`."""

    type: BindingType = field(name="type")
    value: str = field(name="value", default="")


class AssetRouting(MapStruct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The settings of `assets` in wrangler's configuration. workerd checks their values."""

    html_handling: str | None = field(name="html_handling", default=None)
    not_found_handling: str | None = field(name="not_found_handling", default=None)
    run_worker_first: bool | list[str] | None = field(name="run_worker_first", default=None)
    base_path: str | None = field(name="base_path", default=None)


class WorkerRelease(MapStruct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The manifest. The first module is the main one. A release with only assets has none."""

    format: Literal[1] = field(name="format", default=1)
    compatibility_date: Annotated[str, Meta(max_length=10)] = field(name="compatibility_date")
    compatibility_flags: list[str] = field(name="compatibility_flags")
    modules: list[WorkerModule] = field(name="modules")
    bindings: dict[str, WorkerBinding] = field(name="bindings")
    assets: AssetRouting | None = field(name="assets", default=None)

    def names_of(self, kind: BindingType) -> list[str]:
        """Return the names of the bindings of a type."""
        return [name for name, binding in self.bindings.items() if binding.type == kind]


def write_manifest(release: WorkerRelease, folder: Path) -> None:
    """Write the manifest into the folder of a release."""
    (folder / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(release)) + b"\n")


def read_release(folder: Path) -> WorkerRelease:
    """Return the manifest of a release, after checking that it has all its files."""
    try:
        release = msgspec.json.decode((folder / MANIFEST).read_bytes(), type=WorkerRelease)
    except FileNotFoundError:
        raise StateRefused(
            f"there is no key {MANIFEST}; import the directory that `kvp2p worker build` writes"
        ) from None
    except (ValueError, RecursionError) as error:
        raise StateRefused(
            f"{MANIFEST} is invalid, or needs a later release of kvp2p: {error}"
        ) from error
    if not release.modules and release.assets is None:
        raise StateRefused(f"{MANIFEST} has neither modules nor assets")
    files = [module.name for module in release.modules]
    files += [found.value for found in release.bindings.values() if found.type.endswith("_file")]
    for name in files:
        if why := why_no_path(name):
            raise StateRefused(f"the module name {name!r} is invalid: {why}")
        if not is_file(folder / MODULES / name):
            raise StateRefused(f"the key {MODULES}/{name} is missing")
    return release
