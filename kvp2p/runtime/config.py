"""Configuration of a node, read from `kvp2p.toml` and flags.

Decides: the names, defaults and limits of all settings, and the file names in a data directory.
Keeps true: every setting is checked when it is read. An error names the file, the setting, its
value and the limit.
In and out: `load_config` returns a `NodeConfig`; `dump` writes it as TOML. The comments that
begin with `#:` are the text of docs/reference/settings.md.

Each layer defines its own settings, and `NodeConfig` holds them all. So `core` and `net` do not
import this module, and each component receives only its own settings.
"""

import dataclasses
import difflib
import re
import tomllib
import types
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, Union, get_args, get_origin, get_type_hints

from kvp2p.atomic_file import replace_atomically, sync_directory
from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import (
    BACKLOG_BYTES_DEFAULT,
    BACKLOG_BYTES_MIN,
    CACHE_BYTES_DEFAULT,
    CLOCK_OFFSET_MS_MAX,
    EDGE_PATTERNS_MAX,
    HISTORY_BYTES_DEFAULT,
    HOST_CHARS_MAX,
    HTTP_BODY_TIMEOUT_SECONDS,
    HTTP_CONNECTIONS_MAX,
    HTTP_DOWNLOAD_BYTES_PER_SECOND_MIN,
    HTTP_HEAD_TIMEOUT_SECONDS,
    HTTP_IDLE_TIMEOUT_SECONDS,
    MEMBERS_MAX,
    OUTBOX_BYTES_DEFAULT,
    OUTBOX_KEEP_S,
    OUTBOX_REMOVED_S,
    STORE_RESERVE_BYTES,
)
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.net.addresses import CONSOLE_PATH, dial_problem, is_loopback, parse_mesh_url
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.tls.names import LOOPBACK_NAMES, is_covered, spelled
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.tokens.token_limits import EXCLUDED, parse_range
from kvp2p.store.encryption.master_key import check_setting as check_master_key

# The files in a data directory. This directory is the working directory of all processes of a node.
# So they can use a relative path for the unix sockets, whose paths may have at most 107 bytes.
CONFIG_FILE: Final = "kvp2p.toml"
CA_FILE: Final = "ca.pem"
LOCK_FILE: Final = "lock"
STORE_DIRECTORY: Final = "store"
SOCKET_FILE: Final = "node.sock"
API_SOCKET_FILE: Final = "api.sock"
BUCKET_SOCKET_FILE: Final = "bucket.sock"
SOCKET_PATH_BYTES_MAX: Final = 107
PIDS_FILE: Final = "pids.json"

AUTO: Final = "auto"  # a value of `host`; `own_address.py` finds the address
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
PLAIN_HTTP: Final = ("loopback", "always", "never")
LOG_FORMATS: Final = ("console", "json")
NOT_SETTINGS: Final = ("directory", "clock_offset_ms")  # fields that kvp2p.toml cannot set
_PORTS: Final = ("data_port", "mesh_port")
GATEWAYS_MAX: Final = 64  # a guess: one gateway for each core of a large machine
MAP_BYTES_MIN: Final = 2 * STORE_RESERVE_BYTES  # only deletes may use the reserve
# Half of the address space that Linux gives a process on x86-64 (47 bits).
MAP_BYTES_MAX: Final = 1 << 46
_ORIGIN: Final = re.compile(r"[a-z][a-z0-9+.-]*://([a-z0-9_.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?")
_DEFAULT_PORT: Final = re.compile(r"http://.*:80|https://.*:443")


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSettings:
    """Settings of the store."""

    #: The address space for the store's file, and so its greatest size. It uses no memory and no
    #: disk space. The node, all commands and `Replica` use it, but at most half of `ulimit -v`.
    map_bytes: int = 1 << 40
    #: Room for the earlier versions of keys. The namespace that uses most of it loses its own
    #: first. 0 keeps none.
    history_bytes_max: int = HISTORY_BYTES_DEFAULT
    #: Room for writes that wait for the archive, but at most half of the free disk space. Beyond
    #: it, the archive gets a gap.
    backlog_bytes_max: int = BACKLOG_BYTES_DEFAULT
    #: Room on the disk for values that the node fetches, such as those in a bucket. 0 keeps none.
    cache_bytes_max: int = CACHE_BYTES_DEFAULT
    #: Only for an edge: namespaces whose values of over 32 KiB it keeps in its cache, and not in
    #: its store. Each is an id, or a title in which `*` matches any text.
    cached_namespaces: tuple[str, ...] = ()
    #: Only for an edge: room for queued writes that wait, or are rejected or unknown. Beyond it,
    #: new ones get 507.
    outbox_bytes_max: int = OUTBOX_BYTES_DEFAULT
    #: Only for an edge: how long it keeps applied writes in the rest of that room. It lists them,
    #: and sends them again if a recovery loses them. With 0, only until its readers see them.
    outbox_keep_s: int = OUTBOX_KEEP_S

    def __post_init__(self) -> None:
        if len(self.cached_namespaces) > EDGE_PATTERNS_MAX or not all(self.cached_namespaces):
            raise ConfigError(
                f"cached_namespaces may have {EDGE_PATTERNS_MAX} patterns, and no empty one"
            )
        _require_range("map_bytes", self.map_bytes, MAP_BYTES_MIN, MAP_BYTES_MAX)
        _require_range("history_bytes_max", self.history_bytes_max, 0, MAP_BYTES_MAX)
        _require_range("outbox_bytes_max", self.outbox_bytes_max, 0, MAP_BYTES_MAX)
        _require_range("outbox_keep_s", self.outbox_keep_s, 0, OUTBOX_REMOVED_S)
        _require_range("cache_bytes_max", self.cache_bytes_max, 0, MAP_BYTES_MAX)
        _require_range(
            "backlog_bytes_max", self.backlog_bytes_max, BACKLOG_BYTES_MIN, MAP_BYTES_MAX
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpSettings:
    """Settings of the data port."""

    #: Open connections of each gateway. Further clients get 503.
    connections_max: int = HTTP_CONNECTIONS_MAX
    #: Time for the head of a request or for a TLS handshake, from its first byte.
    head_timeout_ms: int = int(HTTP_HEAD_TIMEOUT_SECONDS * 1_000)
    #: A connection is closed if a body or a response makes no progress for this long.
    body_timeout_ms: int = int(HTTP_BODY_TIMEOUT_SECONDS * 1_000)
    #: The download of a large value may take `body_timeout_ms`, and a second more for each so many
    #: bytes that were sent.
    download_bytes_per_second_min: int = HTTP_DOWNLOAD_BYTES_PER_SECOND_MIN
    #: A connection without a request is closed after this time.
    idle_timeout_ms: int = int(HTTP_IDLE_TIMEOUT_SECONDS * 1_000)
    #: Who may use the data port without TLS: "loopback" (programs on this machine), "always" or
    #: "never".
    plain_http: str = "loopback"
    #: A certificate for the data port, in PEM. Without it, the port uses the certificate that the
    #: cluster's own authority has issued.
    certificate_file: str | None = None
    key_file: str | None = None  #: The private key of `certificate_file`, in PEM.
    #: How long a read with `KV-Min-Version` may wait for this version. Guess.
    min_version_wait_ms: int = 2_000
    #: The origins of web pages that may use the data port, such as "https://app.example".
    cors_origins: tuple[str, ...] = ()
    #: The address ranges that may use administration, metrics and the console, such as "10.0.0.0/8"
    #: or "!10.0.0.1". Include the other nodes. Without any, all addresses may.
    admin_addresses: tuple[str, ...] = ()
    #: The address ranges of reverse proxies. Their header `X-Forwarded-For` names the client for
    #: `admin_addresses`, the addresses of tokens and the audit log.
    trusted_proxies: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _require_range("connections_max", self.connections_max, 1, 65_536)
        for name in ("head_timeout_ms", "body_timeout_ms", "idle_timeout_ms"):
            _require_range(name, getattr(self, name), 100, 3_600_000)
        _require_range(
            "download_bytes_per_second_min", self.download_bytes_per_second_min, 1, 10**9
        )
        _require_one_of("plain_http", self.plain_http, PLAIN_HTTP)
        if (self.certificate_file is None) != (self.key_file is None):
            raise ConfigError("certificate_file and key_file must be set together")
        _require_range("min_version_wait_ms", self.min_version_wait_ms, 1, 60_000)
        for origin in self.cors_origins:
            if not _ORIGIN.fullmatch(origin) or _DEFAULT_PORT.fullmatch(origin):
                raise ConfigError(
                    f"cors_origins has the invalid origin {origin!r}; write it as browsers do: in "
                    'lower case, without a path or a default port, such as "https://app.example"'
                )
        _require_address_ranges("admin_addresses", self.admin_addresses)
        _require_address_ranges("trusted_proxies", self.trusted_proxies)
        if self.trusted_proxies and all(cidr.startswith(EXCLUDED) for cidr in self.trusted_proxies):
            raise ConfigError(
                "trusted_proxies only excludes ranges, so all other clients could choose their "
                "address; add the addresses of the proxies"
            )


def _require_address_ranges(name: str, ranges: tuple[str, ...]) -> None:
    for cidr in ranges:
        try:
            parse_range(cidr.removeprefix(EXCLUDED))
        except ValueError as error:
            raise ConfigError(
                f"{name} has the invalid range {cidr!r}; write 10.0.0.0/8 or 2001:db8::1"
            ) from error


class NamespacePort(NamedTuple):
    """A loopback port, or a unix socket (`port` 0), that gives access to one namespace without a
    token.
    """

    port: int
    path: str
    namespace: str  # id or title


def parse_namespace_port(text: str) -> NamespacePort:
    """Parse PORT=NAMESPACE or unix:PATH=NAMESPACE. Raises ConfigError."""
    place, _, namespace = text.partition("=")
    path = place.removeprefix("unix:")
    if path != place and namespace and 0 < len(path.encode()) <= SOCKET_PATH_BYTES_MAX:
        return NamespacePort(0, path, namespace)
    if place.isascii() and place.isdecimal() and namespace and 1 <= int(place) <= 65_535:
        return NamespacePort(int(place), "", namespace)
    raise ConfigError(
        "bind_namespaces must have the form PORT=NAMESPACE, or unix:PATH=NAMESPACE with a path of "
        f"at most {SOCKET_PATH_BYTES_MAX} bytes, not {text!r}"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """All settings of a node, and NOT_SETTINGS. `directory` is the absolute data directory."""

    directory: Path
    #: The address at which the node listens. "auto" is the one from which this machine reaches
    #: `join`, and follows changes. The data port also listens at 127.0.0.1.
    host: str = "127.0.0.1"
    #: The port for all clients: keys and values, Cloudflare's protocols, administration, metrics
    #: and the console.
    data_port: int = 8787
    mesh_port: int = 8789  #: The port for links between nodes.
    advertise: str | None = None  #: The host that peers and clients are given, if it is not `host`.
    #: The data port that clients are given, if NAT or a container maps it to another.
    advertise_data_port: int | None = None
    advertise_mesh_port: int | None = None  #: The same for the mesh port.
    #: Processes that answer reads. Use one for each core that they may have. For an edge,
    #: `kvp2p init` sets 1.
    gateways: int = 2
    #: More host names and addresses for the certificate of this node. A member gets only those
    #: that the authority has. A new name gives an edge a new `ca.pem`.
    certificate_names: tuple[str, ...] = ()
    log_level: str = "info"  #: "debug", "info", "warning" or "error".
    log_format: str = "console"  #: "console", or "json" for one object in each line.
    #: Mesh URLs of members, for the first contact, and after all addresses have changed.
    #: `kvp2p init --join` writes them. At an edge, they may also be edges that tunnel to a member.
    join: tuple[str, ...] = ()
    #: Items "PORT=NAMESPACE" or "unix:PATH=NAMESPACE". There, Workers on this machine can use this
    #: namespace without a token.
    bind_namespaces: tuple[str, ...] = ()
    #: Where the key is that protects the store: "file:PATH", "environment:NAME" or "command:TEXT".
    master_key: str | None = None
    #: `/readyz` fails while the node lags by more. Without it, a ready node stays ready.
    ready_lag_ms_max: int | None = None
    # Only `python -m kvp2p.server.supervisor --clock-offset-ms` sets this, to shift the wall clock
    # of the node process. With any number, even 0, tests can change the shift while the node runs.
    clock_offset_ms: int | None = None
    store: StoreSettings = field(default_factory=StoreSettings)
    mesh: MeshSettings = field(default_factory=MeshSettings)
    replication: ReplicaSettings = field(default_factory=ReplicaSettings)
    http: HttpSettings = field(default_factory=HttpSettings)
    audit: AuditSettings = field(default_factory=AuditSettings)

    def __post_init__(self) -> None:
        if not self.directory.is_absolute():
            raise ConfigError(f"directory must be absolute, not {str(self.directory)!r}")
        _require_host("host", self.host)
        ports = {name: getattr(self, name) for name in _PORTS}
        _require_different_ports(ports)
        advertised_ports = {}
        for name, port in ports.items():
            given = getattr(self, f"advertise_{name}")
            advertised_ports[f"advertise_{name}"] = port if given is None else given
        _require_different_ports(advertised_ports)
        if self.advertise is not None:
            _require_host("advertise", self.advertise)
        name = "host" if self.advertise is None else "advertise"
        advertised = getattr(self, name)
        if problem := dial_problem(advertised):
            raise ConfigError(
                f"peers cannot connect to {name} {advertised!r}: {problem}; set advertise to an "
                "address of this machine that they can reach, such as 10.0.0.1"
            )
        for host in self.certificate_names:
            _require_host("each of certificate_names", host)
        _require_range("gateways", self.gateways, 1, GATEWAYS_MAX)
        _require_one_of("log_level", self.log_level, LOG_LEVELS)
        _require_one_of("log_format", self.log_format, LOG_FORMATS)
        if len(self.join) > MEMBERS_MAX:
            raise ConfigError(f"join has {len(self.join)} URLs; the limit is {MEMBERS_MAX}")
        if self.host == AUTO and not self.join:
            raise ConfigError(
                'host "auto" is the address from which this machine reaches the nodes in join, but '
                "join is empty; set host to an address of this machine, such as 10.0.0.1"
            )
        for url in self.join:
            try:
                parse_mesh_url(url)
            except ValueError as error:
                raise ConfigError(f"join has the invalid URL {url!r}: {error}") from error
        places: list[int | str] = [
            *ports.values(),
            *(bound.port or bound.path for bound in self.namespace_ports),
        ]
        if len(set(places)) < len(places):
            raise ConfigError(
                "bind_namespaces must not use a port or path twice; this node uses "
                f"{', '.join(map(str, places))}"
            )
        if self.master_key is not None:
            check_master_key(self.master_key)
        if self.ready_lag_ms_max is not None:
            _require_range("ready_lag_ms_max", self.ready_lag_ms_max, 1, 3_600_000)
        if self.clock_offset_ms is not None:
            _require_range(
                "clock_offset_ms", self.clock_offset_ms, -CLOCK_OFFSET_MS_MAX, CLOCK_OFFSET_MS_MAX
            )

    @property
    def namespace_ports(self) -> tuple[NamespacePort, ...]:
        """The ports and unix sockets of `bind_namespaces`."""
        return tuple(map(parse_namespace_port, self.bind_namespaces))

    @property
    def names(self) -> tuple[str, ...]:
        """The host names and addresses that this node wants in its certificate."""
        given = (self.advertise or self.host, self.host, *self.certificate_names)
        known = (*given, *LOOPBACK_NAMES)
        return tuple(name for name in dict.fromkeys(known) if not dial_problem(name))

    def names_missing_in(self, names: tuple[str, ...]) -> list[str]:
        """Return the names by which clients reach this node, but that a certificate lacks."""
        given = dict.fromkeys((self.advertise or self.host, *self.certificate_names))
        return [
            name
            for name in given
            if spelled(name) and not dial_problem(name) and not is_covered(name, names)
        ]

    @property
    def answers_plain_http_to_others(self) -> bool:
        """Whether other machines may use the data port without TLS."""
        return self.http.plain_http == "always" and not is_loopback(self.host)

    @property
    def data_url(self) -> str:
        """The advertised URL of the data port, without a slash at the end."""
        return f"{self._scheme}://{self._advertised}:{self.advertise_data_port or self.data_port}"

    @property
    def console_url(self) -> str:
        return self.data_url + CONSOLE_PATH

    @property
    def mesh_url(self) -> str:
        """The advertised URL of the mesh port, without a slash at the end."""
        return f"wss://{self._advertised}:{self.advertise_mesh_port or self.mesh_port}"

    @property
    def _scheme(self) -> str:
        """The scheme of `data_url`: `http` only for a loopback address that allows plain HTTP.

        Nodes send the tokens of clients to this URL, so all other addresses need `https`.
        """
        is_plain = self.http.plain_http != "never" and is_loopback(self.advertise or self.host)
        return "http" if is_plain else "https"

    @property
    def _advertised(self) -> str:
        host = self.advertise or self.host
        return f"[{host}]" if ":" in host else host


_SECTIONS: Final[dict[str, type]] = {
    "store": StoreSettings,
    "mesh": MeshSettings,
    "replication": ReplicaSettings,
    "http": HttpSettings,
    "audit": AuditSettings,
}


def load_config(path: Path, overrides: Mapping[str, object] | None = None) -> NodeConfig:
    """Read the TOML file of a data directory. Flags override the values in the file.

    `overrides` maps settings (`data_port`, `mesh.ping_interval_ms`) to the values of their flags,
    None for a flag that was not given. Raises ConfigError.
    """
    path = path.absolute()
    try:
        document = tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise ConfigError(
            f"{path} does not exist; `kvp2p init --dir {path.parent}` creates a node"
        ) from error
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path} is not valid TOML: {error}. Texts need quotes") from error
    given: dict[str, Any] = {
        name: value for name, value in (overrides or {}).items() if value is not None
    }
    offset_ms = given.pop("clock_offset_ms", None)
    for name, value in given.items():
        put_setting(document, name, value, str(path))
    source = str(path)
    if given:
        source += " with " + ", ".join(f"--{name.replace('_', '-')}" for name in given)
    config = build_config(path.parent, document, source)
    return dataclasses.replace(config, clock_offset_ms=offset_ms)


def put_setting(document: dict[str, Any], name: str, value: object, source: str) -> None:
    """Set a value in a parsed TOML document. A name with a dot is in a table: `mesh.dial_from` is
    `dial_from` in the table `mesh`.
    """
    section, _, key = name.rpartition(".")
    table = document.setdefault(section, {}) if section else document
    if not isinstance(table, dict):
        raise ConfigError(f"{source}: {section} must be a table, not {table!r}")
    table[key] = value


def build_config(directory: Path, settings: Mapping[str, Any], source: str) -> NodeConfig:
    """Build a configuration from a parsed document. Errors begin with `source`."""
    values = dict(settings)
    try:
        sections = {
            name: _build(layer, values.pop(name), f"[{name}] ")
            for name, layer in _SECTIONS.items()
            if name in values
        }
        top = _checked(NodeConfig, values, "", hidden={*NOT_SETTINGS, *_SECTIONS})
        return NodeConfig(directory=directory, **top, **sections)
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from error


def dump(config: NodeConfig) -> str:
    """Return the effective configuration as TOML. `load_config` reads it back unchanged."""
    lines = [f"# Effective configuration of {config.directory}"]
    lines += _dump_fields(config, hidden={*NOT_SETTINGS, *_SECTIONS})
    for name in _SECTIONS:
        lines += ["", f"[{name}]", *_dump_fields(getattr(config, name), hidden=set())]
    return "\n".join(lines) + "\n"


def toml_value(value: Any) -> str:
    """Return one value as TOML."""
    import tomlkit  # a running node writes no TOML

    return str(tomlkit.item(value).as_string())


def edit_settings(path: Path, settings: Mapping[str, object]) -> None:
    """Set some settings in `kvp2p.toml`, durably. Other settings and all comments stay.

    The names are those of `put_setting`. Raises ConfigError if the file cannot be changed.
    """
    import tomlkit

    try:
        document = tomlkit.parse(path.read_text(encoding="utf-8"))
        for name, value in settings.items():
            put_setting(document, name, value, str(path))
        with replace_atomically(path) as file:
            file.write(document.as_string().encode())
        sync_directory(path.resolve().parent)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not valid TOML: {error}") from error


def _build(layer: type, table: object, where: str) -> Any:
    if not isinstance(table, dict):
        raise ConfigError(f"{where}must be a table, not {table!r}")
    checked = _checked(layer, table, where, hidden=set())
    try:
        return layer(**checked)
    except ConfigError as error:
        raise ConfigError(f"{where}{error}") from error


def _checked(
    layer: type, table: Mapping[str, object], where: str, hidden: set[str]
) -> dict[str, Any]:
    """Return the values of a table, converted to the types that `layer` declares."""
    declared = get_type_hints(layer)
    names = [setting.name for setting in dataclasses.fields(layer) if setting.name not in hidden]
    known = [*names, *_SECTIONS] if layer is NodeConfig else names
    for name in table:
        if name not in names:
            nearest = difflib.get_close_matches(name, known, n=1, cutoff=0.0)
            hint = f"; did you mean {nearest[0]!r}?" if nearest else ""
            raise ConfigError(f"{where}unknown setting {name!r}{hint}")
    return {name: _of_type(value, declared[name], where + name) for name, value in table.items()}


def _of_type(value: object, declared: Any, what: str) -> object:
    kinds = get_args(declared) if get_origin(declared) in {types.UnionType, Union} else (declared,)
    for kind in kinds:
        if kind in {int, str, bool} and type(value) is kind:
            return value
        if (
            get_origin(kind) is tuple
            and isinstance(value, list | tuple)
            and all(type(element) is str for element in value)
        ):
            return tuple(value)
    words = " or ".join(
        _WORDS.get(kind, "a list of strings") for kind in kinds if kind is not types.NoneType
    )
    raise ConfigError(f"{what} must be {words}, not {value!r}")


_WORDS: Final[dict[object, str]] = {
    int: "a whole number",
    str: "a string",
    bool: "true or false",
}


def _dump_fields(settings: Any, hidden: set[str]) -> list[str]:
    lines = []
    for setting in dataclasses.fields(settings):
        if setting.name not in hidden:
            value = getattr(settings, setting.name)
            lines.append(
                f"# {setting.name} is not set"
                if value is None
                else f"{setting.name} = {toml_value(value)}"
            )
    return lines


def _require_range(name: str, value: float, least: float, greatest: float) -> None:
    if not least <= value <= greatest:
        raise ConfigError(f"{name} must be from {least} to {greatest}, not {value!r}")


def _require_different_ports(ports: Mapping[str, int]) -> None:
    for name, port in ports.items():
        _require_range(name, port, 1, 65_535)
    if len(set(ports.values())) < len(ports):
        *names, last = ports
        shown = ", ".join(f"{name} {port}" for name, port in ports.items())
        raise ConfigError(f"{', '.join(names)} and {last} must differ: {shown}")


def _require_one_of(name: str, value: str, allowed: tuple[str, ...]) -> None:
    if value not in allowed:
        raise ConfigError(f"{name} must be one of {', '.join(allowed)}, not {value!r}")


def _require_host(name: str, value: str) -> None:
    if len(value) > HOST_CHARS_MAX:  # the node's URLs must fit into its row of the roster
        raise ConfigError(f"{name} has {len(value)} characters; the limit is {HOST_CHARS_MAX}")
    if (
        not value
        or any(character.isspace() or character in "/@[]?#" for character in value)
        or value.count(":") == 1
    ):
        raise ConfigError(
            f"{name} must be an address or host name without scheme, port or brackets, "
            f"not {value!r}"
        )
