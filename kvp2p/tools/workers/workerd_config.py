"""The configurations of workerd: for the front, and for a release on one machine.

Decides: what the application can reach. The release only chooses among what the machine offers.
Keeps true: each text of a release is quoted, and each of its files is below its own folder.
In and out: a release and `MachineSettings` in; text in Cap'n Proto out. Raises StateRefused.
Source: `workerd.capnp` of workerd 1.20261217.
"""

import ipaddress
import json
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

import msgspec

from kvp2p.path_checks import is_file
from kvp2p.tools.failures import usage
from kvp2p.tools.session import Session
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.workers.release import ASSETS, MODULES, SITE, WorkerBinding, WorkerRelease

RELEASE: Final = "release"  # its folder, beside the configuration
PUBLIC_SOCKET: Final = "http"
SLOTS: Final = ("a", "b")  # unix sockets beside the folders of all processes
CONTROL_SOCKET: Final = "control"
COMPATIBILITY_DATE: Final = "2025-05-01"  # bindings have bulk reads since April 2025

_HERE: Final = Path(__file__).parent
_CLIENT: Final = _HERE.parents[1] / "client/js/kvp2p.js"
# The package of the client does not export these.
_CLIENT_PARTS: Final = (
    "export { Addresses, OwnWrites, PlainAddresses, Rounds };"
    "export { errorIn, healthAt, lagOf, largeMs, sleep };"
)
# From the front to a release, a request keeps its whole URL and `request.cf`.
_BETWEEN: Final = 'http = (style = proxy, cfBlobHeader = "CF-Visitor-Properties")'
_DIRECT_READS: Final = "kvp2p:direct-reads"
_FILE_FIELDS: Final = {"text_file": "text", "data_file": "data", "wasm_file": "wasmModule"}
_PEM_END: Final = "-----END CERTIFICATE-----"
# workerd sends the requests of a binding to http://fake-host/KEY. A proxy needs its own host name
# and path, so this Worker changes the URL.
_TO_PROXY: Final = """export default {
  fetch: (request, env) =>
    env.PROXY.fetch(request.url.replace(/^\\w+:\\/\\/[^/?]*\\/?/, () => `${env.URL}/`), request),
};"""
_ESCAPES: Final = {code: f"\\x{code:02x}" for code in range(32)} | {
    ord('"'): '\\"',
    ord("\\"): "\\\\",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineSettings:
    """What the operator of a machine gives to each release.

    `namespaces` has a title or an id for each KV binding. `variables` has texts and secrets, which
    override those of the release. `networks` are allowed besides public addresses.
    """

    session: Session
    namespaces: Mapping[str, str]
    linearizable: Collection[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    networks: Sequence[str] = ()
    allowed_flags: Collection[str] = ()


def require_bound(machine: MachineSettings) -> None:
    """Raise Failure unless each value of --linearizable is a KV binding."""
    for name in machine.linearizable:
        if name not in machine.namespaces:
            known = ", ".join(machine.namespaces) or "none"
            usage(f"unknown KV binding {name} in --linearizable; known: {known}")


def front_config(first_slot: str, password: str, *, is_behind_proxy: bool) -> str:
    """Return the configuration for `front.js`. `first_slot` is "" if no release runs."""
    bindings = {slot: f'service = "{slot}"' for slot in SLOTS}
    bindings["FIRST_SLOT"] = f'text = "{first_slot}"'
    bindings["PASSWORD"] = f'text = "{password}"'
    bindings["IS_BEHIND_PROXY"] = f"json = {_json(is_behind_proxy)}"
    services = [
        _own_worker("front", {"front.js": _script("front.js")}, bindings),
        *(f'(name = "{at}", external = (address = "unix:../{at}", {_BETWEEN}))' for at in SLOTS),
    ]
    proto = 'forwardedProtoHeader = "X-Forwarded-Proto"' if is_behind_proxy else ""
    public = f'(name = "{PUBLIC_SOCKET}", http = ({proto}), service = "front")'
    return _config(services, [public, _control_socket("front")])


def release_config(
    release: WorkerRelease,
    machine: MachineSettings,
    *,
    folder: Path,
    slot: str,
    cache: Path | None,
    versions: Mapping[str, str],
    tokens: Sequence[str],
) -> str:
    """Return the configuration for the release in `folder / RELEASE`.

    `versions` are the last writes of the process before, as `failover.js` reports them. `tokens`
    has the newest one first, and is empty until the machine has signed in.
    """
    _require_bindings(release, machine)
    first = "assets" if release.assets else "main"
    allowed = f"allow = {_list(map(_quoted, ['public', *machine.networks]))}"
    services = [
        f'(name = "internet", network = ({allowed}, tlsOptions = (trustBrowserCas = true)))',
        _own_worker(
            "unread_body",
            {"unread_body.js": _script("unread_body.js")},
            {"APPLICATION": f'service = "{first}"'},
        ),
        *_failover(machine, versions, tokens),
    ]
    bindings = {name: _binding(found, first) for name, found in release.bindings.items()}
    bindings |= {name: f"text = {_quoted(text)}" for name, text in machine.variables.items()}
    # A script in the old syntax has no modules, so workerd would not find `direct_reads.js`.
    is_script = any(module.type == "serviceWorkerScript" for module in release.modules)
    has_direct_reads = _is_on_this_machine(machine.session.urls[0]) and not is_script
    for name, namespace in machine.namespaces.items():
        is_linearizable = name in machine.linearizable
        inner = {"KV": _with_failover(namespace, linearizable=is_linearizable)}
        if has_direct_reads and tokens and not is_linearizable:
            services.append(_node(f"kv-{name}", namespace, machine.session, tokens[0]))
            inner["DIRECT"] = f'kvNamespace = "kv-{name}"'
            inner["CHECKED"] = _with_failover(namespace, onlyFirst=True)
        wrapped = f'wrapped = (moduleName = "{_DIRECT_READS}", innerBindings = {_bindings(inner)})'
        bindings[name] = wrapped if has_direct_reads else inner["KV"]
    if release.modules:
        outbound = 'cacheApiOutbound = "cache", ' if cache else ""
        worker = _application(release, f"{RELEASE}/{MODULES}", bindings)
        services.append(f'(name = "main", worker = ({outbound}{worker}))')
    if cache:
        services.append(f'(name = "cache", cache = (path = {_quoted(str(cache))}))')
    if release.assets:
        services.append(_assets(release, folder / RELEASE / ASSETS))
    if release.names_of("site"):
        services.append(f'(name = "site", disk = (path = "{RELEASE}/{SITE}"))')
    sockets = [
        f'(name = "slot", address = "unix:../{slot}", {_BETWEEN}, service = "unread_body")',
        _control_socket("failover"),
    ]
    module = f'name = "{_DIRECT_READS}", internal = true, esModule = {_script("direct_reads.js")}'
    return _config(services, sockets, f"\n  extensions = [(modules = [({module})])],")


def plain_config(
    release: WorkerRelease, machine: MachineSettings, source: str, address: str, token: str
) -> str:
    """Return a short configuration for a user to edit. Its bindings use only the first node.

    `source` is the folder of the modules, relative to the file.
    """
    session = machine.session
    services, bindings = [], {}
    for name, namespace in machine.namespaces.items():
        service = f"kv-{name}"
        services.append(_node(service, namespace, session, token))
        if session.is_behind_proxy:
            url = f"text = {_quoted(session.urls[0])}"
            of_proxy = {"PROXY": f'service = "{service}"', "URL": url}
            service = f"proxy-{name}"
            services.append(_own_worker(service, {"proxy.js": _quoted(_TO_PROXY)}, of_proxy))
        bindings[name] = f'kvNamespace = "{service}"'
    bindings |= {name: f"text = {_quoted(text)}" for name, text in machine.variables.items()}
    services.append(f'(name = "main", worker = ({_application(release, source, bindings)}))')
    return _config(
        services, [f'(name = "http", address = "{address}", http = (), service = "main")']
    )


def flags_config(date: str, flags: Sequence[str]) -> str:
    """Return a configuration whose only test passes if workerd accepts these settings."""
    module = '(name = "test.js", esModule = "export default { test() {} }")'
    worker = f"modules = [{module}], {_compatibility(date, flags)}"
    return _config([f'(name = "release", worker = ({worker}))'], [])


def _require_bindings(release: WorkerRelease, machine: MachineSettings) -> None:
    missing = [
        f"--bind {name}=NAMESPACE"
        for name in release.names_of("kv")
        if name not in machine.namespaces
    ]
    missing += [
        f"--secret {name}" for name in release.names_of("secret") if name not in machine.variables
    ]
    if missing:
        raise StateRefused(f"the release needs more options on this machine: {' '.join(missing)}")


def _config(services: Sequence[str], sockets: Sequence[str], more: str = "") -> str:
    lines = "".join(f"\n    {service}," for service in services)
    return f"""using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  sockets = {_list(sockets)},
  services = [{lines}
  ],{more}
);
"""


def _application(release: WorkerRelease, folder: str, bindings: Mapping[str, str]) -> str:
    """Return the fields of the application's Worker."""
    embeds = [
        f"{found.type} = embed {_quoted(f'{folder}/{found.name}')}" for found in release.modules
    ]
    code = embeds[0]
    if release.modules[0].type != "serviceWorkerScript":
        names = [_quoted(module.name) for module in release.modules]
        code = f"modules = {_list(map('(name = {}, {})'.format, names, embeds, strict=True))}"
    settings = _compatibility(release.compatibility_date, release.compatibility_flags)
    return f"\n      {code},\n      {settings},\n      bindings = {_bindings(bindings)}"


def _binding(binding: WorkerBinding, first: str) -> str:
    """Return the value of a binding. Those of the types `kv` and `secret` are replaced later."""
    value = _quoted(binding.value)
    if binding.type in _FILE_FIELDS:
        path = _quoted(f"{RELEASE}/{MODULES}/{binding.value}")
        return f"{_FILE_FIELDS[binding.type]} = embed {path}"
    if binding.type == "self":
        return (
            f'service = (name = "main", entrypoint = {value})'
            if binding.value
            else f'service = "{first}"'
        )
    return {
        "assets": 'service = (name = "assets", entrypoint = "AssetWorker")',
        "site": 'kvNamespace = "site"',
        "json": f"json = {value}",
    }.get(binding.type, f"text = {value}")


def _assets(release: WorkerRelease, folder: Path) -> str:
    settings = msgspec.to_builtins(release.assets)
    for name in ("headers", "redirects"):
        if is_file(file := folder / f"_{name}"):
            settings[name] = file.read_text(encoding="utf-8", errors="replace")
    worker = 'userWorker = "main"'
    if not release.modules:
        worker = _compatibility(release.compatibility_date, release.compatibility_flags)
    fields = f'path = "{RELEASE}/{ASSETS}", config = {_json(settings)}, {worker}'
    return f'(name = "assets", assets = ({fields}))'


def _control_socket(worker: str) -> str:
    service = f'(name = "{worker}", entrypoint = "control")'
    return f'(name = "{CONTROL_SOCKET}", http = (), service = {service})'


def _failover(
    machine: MachineSettings, versions: Mapping[str, str], tokens: Sequence[str]
) -> list[str]:
    """Return the Worker that has the token, and the network in which it finds the nodes."""
    session = machine.session
    cluster = {
        "urls": session.urls,
        "tokens": tokens,
        "namespaces": list(map(_in_header, machine.namespaces.values())),
        "versions": versions,
    }
    client = _CLIENT.read_text(encoding="utf-8") + _CLIENT_PARTS
    modules = {"failover.js": _script("failover.js"), "kvp2p.js": _quoted(client)}
    bindings = {"CLUSTER": f"json = {_json(cluster)}"}
    return [
        _own_worker("failover", modules, bindings, ', globalOutbound = "nodes"'),
        f'(name = "nodes", network = (allow = ["public", "private"], {_tls_options(session)}))',
    ]


def _with_failover(namespace: str, **options: bool) -> str:
    props = _json({"namespace": _in_header(namespace), **options})
    return f'kvNamespace = (name = "failover", props = (json = {props}))'


def _is_on_this_machine(url: str) -> bool:
    """Return whether a URL has no path, and an address of this machine, which needs no lookup."""
    parts = urlsplit(url)
    host = "127.0.0.1" if parts.hostname == "localhost" else parts.hostname or ""
    with suppress(ValueError, OSError):
        family = socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family) as trial:
            trial.bind((host, 0))
        return not parts.path
    return False


def _node(service: str, namespace: str, session: Session, token: str) -> str:
    """Return a service that adds the token and a namespace to each request to the first node."""
    url = urlsplit(session.urls[0])
    protocol, end = "http = (", ")"
    if url.scheme == "https":
        protocol = "https = (options = ("
        # Without `certificateHost`, workerd connects without TLS (found with 1.20260426).
        end = f"), {_tls_options(session)}, certificateHost = {_quoted(url.hostname or '')})"
    return f"""(name = "{service}", external = (address = "{url.netloc}", {protocol}
      injectRequestHeaders = [
        (name = "Authorization", value = {_quoted(f"Bearer {token}")}),
        (name = "X-KV-Namespace", value = "{_in_header(namespace)}"),
      ]{end}))"""


def _tls_options(session: Session) -> str:
    """Trust the authorities of this machine, and the certificates in the CA file."""
    text = Path(session.ca_file).read_text("ascii", "ignore") if session.ca_file else ""
    trusted = [_quoted(f"{part}{_PEM_END}\n") for part in text.split(_PEM_END)[:-1]]
    return f"tlsOptions = (trustBrowserCas = true, trustedCertificates = {_list(trusted)})"


def _own_worker(
    name: str, modules: Mapping[str, str], bindings: Mapping[str, str], more: str = ""
) -> str:
    listed = _list(f'(name = "{module}", esModule = {text})' for module, text in modules.items())
    fields = f'modules = {listed}, compatibilityDate = "{COMPATIBILITY_DATE}"{more}'
    return f'(name = "{name}", worker = ({fields},\n      bindings = {_bindings(bindings)}))'


def _compatibility(date: str, flags: Sequence[str]) -> str:
    return f"compatibilityDate = {_quoted(date)}, compatibilityFlags = {_list(map(_quoted, flags))}"


def _bindings(values: Mapping[str, str]) -> str:
    return _list(f"(name = {_quoted(name)}, {value})" for name, value in values.items())


def _in_header(namespace: str) -> str:
    return quote(namespace, safe="")


def _script(name: str) -> str:
    return _quoted((_HERE / name).read_text(encoding="utf-8"))


def _json(value: object) -> str:
    return _quoted(json.dumps(value))


def _list(items: Iterable[str]) -> str:
    return f"[{', '.join(items)}]"


def _quoted(text: str) -> str:
    return f'"{text.translate(_ESCAPES)}"'
