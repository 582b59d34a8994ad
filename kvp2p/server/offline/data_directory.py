"""Creates data directories: for the first node of a new cluster, a new member, or an edge.

Decides: the files that `kvp2p init` creates: `kvp2p.toml`, `ca.pem` and the store.
Keeps true:
* A directory is complete or does not exist. It is created under another name and then renamed.
* A directory that root creates in the place of another user belongs to that user.
* The first rows of a new cluster are written like all later rows: in a group of the leader, with
  term 1. So they are also in the log [I4], and reach all members in the same way. These rows are
  `voters`, the certificate authority, the signing key, the admission of the node, the account and
  the first admin token.
* A new member starts with an empty store, which is not bootstrapped. Its peers send it all data.
* An edge has no secret of the cluster. In place of the cluster's key it has a random one, from
  which its Ed25519 key is derived.
In and out: a directory, a name and settings in, and the join token of a new member. Out: ids, and
the text of the admin token, of which the store keeps only a hash.
"""

import base64
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from kvp2p.atomic_file import sync_directory
from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import (
    AUTHORITY_KEY,
    Credentials,
    admission,
    decode_authority,
    encode_authority,
)
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, encode_cluster_version
from kvp2p.core.data.edges import SIGNING_KEY, Enrolment, signing_occasion
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.voters import VoterId
from kvp2p.core.edges.signatures import PrivateKey, next_signing_row
from kvp2p.core.errors import ConfigError, JoinIncomplete, KvError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, AccountId, ClusterId, NodeId
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.store_port import Identity
from kvp2p.net.addresses import parse_mesh_url
from kvp2p.net.join_messages import Welcome
from kvp2p.net.joining import JoinToken, JoinWait, join_as_edge, join_cluster, parse_join_token
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.members.handshake import KEY_BYTES
from kvp2p.net.tls.authority import (
    create_authority,
    create_private_key,
    issue,
    issue_for_edge,
    public_key_of,
)
from kvp2p.net.tls.contexts import last_certificate
from kvp2p.net.tls.names import is_covered
from kvp2p.path_checks import exists, is_dir
from kvp2p.runtime.config import (
    AUTO,
    CA_FILE,
    CONFIG_FILE,
    STORE_DIRECTORY,
    NodeConfig,
    build_config,
    put_setting,
    toml_value,
)
from kvp2p.runtime.own_address import with_address
from kvp2p.store.encryption.master_key import read_master_key
from kvp2p.store.encryption.whole_store import encrypt_new_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.own_directory import mark_as_own
from kvp2p.store.owner_rights import future_owner, hand_over, is_safe_from_users, private_folder
from kvp2p.store.upgrade import upgrade_store
from kvp2p.version import CLUSTER_VERSIONS

NAME_FORM = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
TOKEN_RANDOM_BYTES = 32
_IGNORE_ALL = "# Do not commit the keys and data of this node.\n*\n"


@dataclass(frozen=True, slots=True)
class Created:
    """A new data directory. `admin_token` is "" for a member: its cluster already has a token.

    `ca_file` has the certificate authority of the cluster. Clients need it for HTTPS. It does not
    vouch for the `missing_names` of this node.
    """

    directory: Path
    cluster_id: ClusterId
    account_id: AccountId
    node_id: NodeId
    ca_file: Path
    console_url: str
    admin_token: str
    missing_names: tuple[str, ...] = ()


class NewCluster(NamedTuple):
    """A new cluster. `found` returns its ids and keys for the names of its first node."""

    found: Callable[[tuple[str, ...]], Welcome]
    admin_token: str


class NewEdge(NamedTuple):
    """How an edge joins: `via` is the HOST:PORT of another edge, which tunnels its connections.

    With `replaces`, it may take the name of an edge of the same site.
    """

    token: JoinToken
    replaces: bool
    via: str | None


def create_cluster(
    directory: Path,
    name: str,
    settings: Mapping[str, object] | None = None,
    *,
    more_names: tuple[str, ...] = (),
) -> Created:
    """Create the first node of a new cluster. This node is the leader.

    `settings` maps names, such as `data_port` or `mesh.dial_from`, to values for kvp2p.toml. None
    leaves a setting out. Raises ConfigError if the directory is not empty or a setting is invalid.
    An error leaves no file behind. The authority also vouches for `more_names`.
    """

    def found(own_names: tuple[str, ...]) -> Welcome:
        cluster = ClusterId(secrets.token_bytes(ID_BYTES))
        key = secrets.token_bytes(KEY_BYTES)
        names = (*more_names, *(own for own in own_names if not is_covered(own, more_names)))
        authority = encode_authority(create_authority(cluster, key, time.time(), names=names))
        return Welcome(cluster, AccountId(secrets.token_bytes(ID_BYTES)), key, authority)

    return _create(directory, name, settings or {}, NewCluster(found, make_token()))


def create_member(
    directory: Path,
    name: str,
    join_token: str,
    settings: Mapping[str, object] | None = None,
    *,
    wait: JoinWait | None = None,
) -> Created:
    """Create a new member of a cluster, with the text of a join token.

    By default, the node listens at the address from which it reaches the cluster. Raises
    ConfigError like `create_cluster`, and if the cluster does not admit the node within `wait`.
    That error is JoinIncomplete if the cluster may have admitted it.
    """
    token = parse_join_token(join_token)
    given = {key: value for key, value in (settings or {}).items() if value is not None}
    defaults = {"host": AUTO, "join": [f"wss://{token.address}"]}
    return _create(directory, name, {**defaults, **given}, token, wait)


def create_edge(
    directory: Path,
    name: str,
    join_token: str,
    settings: Mapping[str, object] | None = None,
    *,
    replaces: bool = False,
    via: str | None = None,
    wait: JoinWait | None = None,
) -> Created:
    """Create an edge, as `create_member` does for a member. `NewEdge` has the options."""
    token = parse_join_token(join_token)
    try:
        parse_mesh_url(url := f"wss://{token.address if via is None else via}")
    except ValueError as error:
        message = "--via must be the HOST:PORT of an edge's mesh port, such as 10.0.0.5:8789"
        raise ConfigError(message) from error
    given = {key: value for key, value in (settings or {}).items() if value is not None}
    defaults = {"host": AUTO, "join": [url], "gateways": 1}
    return _create(directory, name, {**defaults, **given}, NewEdge(token, replaces, via), wait)


def make_token() -> str:
    """Return a new random token with 256 bits."""
    return (
        system_rows.TOKEN_MARK
        + base64.urlsafe_b64encode(secrets.token_bytes(TOKEN_RANDOM_BYTES)).rstrip(b"=").decode()
    )


def _require_name(name: str) -> None:
    if not NAME_FORM.fullmatch(name):
        raise ConfigError(
            f"invalid node name {name[:80]!r}; a name has 1 to 63 characters of A-Z a-z 0-9 . _ -"
            " and starts with a letter or digit"
        )


def _join_as_edge(name: str, edge: NewEdge, wait: JoinWait) -> tuple[Welcome, Enrolment]:
    """Join, and return the edge's own key in place of the cluster's key and authority."""
    key = secrets.token_bytes(KEY_BYTES)
    request = EdgeRequest(name, PrivateKey(key).public_key, edge.replaces)
    joined = join_as_edge(edge.token, request, edge.via, wait)
    enrolment = joined.enrolment
    relays = () if edge.via is None else (f"wss://{edge.via}",)
    own = Enrolment(enrolment.key, enrolment.members, relays, unknown=enrolment.unknown)
    return Welcome(joined.cluster, joined.account, key, b""), own


def checked_settings(
    directory: Path, name: str, settings: Mapping[str, object]
) -> tuple[NodeConfig, dict[str, object]]:
    """Return the configuration of a new node, and the settings that are not None.

    Raises ConfigError if the name or a setting is invalid.
    """
    _require_name(name)
    given = {key: value for key, value in settings.items() if value is not None}
    document: dict[str, object] = {}
    for key, value in given.items():
        put_setting(document, key, value, f"node {name}")
    return build_config(directory, document, f"node {name}"), given


def _create(
    directory: Path,
    name: str,
    settings: Mapping[str, object],
    cluster: NewCluster | JoinToken | NewEdge,
    wait: JoinWait | None = None,
) -> Created:
    directory, wait = directory.absolute(), wait or JoinWait()
    config, given = checked_settings(directory, name, settings)
    node = NodeId(secrets.token_bytes(ID_BYTES))
    private_key = create_private_key()
    joined = enrolment = None
    try:
        with new_directory(directory) as new:
            config = replace(config, directory=new)
            write_settings(new / CONFIG_FILE, name, given)
            master = None if config.master_key is None else read_master_key(config.master_key, new)
            # Join after all checks, because that uses the token.
            if isinstance(cluster, NewEdge):
                joined, enrolment = _join_as_edge(name, cluster, wait)
            elif isinstance(cluster, JoinToken):
                joined = join_cluster(cluster, node, public_key_of(private_key), wait)
            else:
                joined = cluster.found(with_address(config).names)
            # Not earlier: "auto" needs the member's host name, which may not have resolved then.
            config = with_address(config)
            credentials, trusted = _issue(
                joined, node, private_key, config.names, is_edge=enrolment is not None
            )
            identity = Identity(joined.cluster, joined.account, node, name)
            (new / CA_FILE).write_text(trusted, encoding="ascii")
            admin_token = cluster.admin_token if isinstance(cluster, NewCluster) else ""
            with LmdbStore.create(
                new / STORE_DIRECTORY,
                identity,
                # A member is bootstrapped only after it has copied its peers' data.
                bootstrapped=bool(admin_token),
                map_bytes=config.store.map_bytes,
            ) as store:
                if master is not None:  # before the first secret is written
                    encrypt_new_store(store, master)
                _write_first_rows(store, identity, credentials, admin_token, enrolment)
                upgrade_store(store)
    except KvError as error:
        if joined is None or isinstance(cluster, NewCluster):
            raise
        remedy = "a new join token" if enrolment is None else "--replace"
        raise JoinIncomplete(
            f"the cluster has admitted {name}, but its directory was not created. "
            f"Correct this error, and run `kvp2p init` again with {remedy}:\n{error}"
        ) from error
    return Created(
        directory,
        identity.cluster,
        identity.account,
        node,
        directory / CA_FILE,
        config.console_url,
        admin_token,
        tuple(config.names_missing_in(credentials.names)),
    )


def _issue(
    joined: Welcome, node: NodeId, private_key: str, names: tuple[str, ...], *, is_edge: bool
) -> tuple[Credentials, str]:
    """Return the credentials of a new node, and the certificate that its clients must trust."""
    if is_edge:
        issued = issue_for_edge(node, private_key, names)
        trusted = last_certificate(issued.chain)
    elif (authority := decode_authority(joined.authority)) is not None:
        issued = issue(authority, joined.cluster_key, node, private_key, names, time.time())
        trusted = authority.certificate
    else:
        raise ConfigError("the cluster has sent an invalid certificate authority")
    credentials = Credentials(
        joined.cluster_key,
        private_key,
        issued.chain,
        issued.expires_at,
        issued.names,
        joined.authority,
    )
    return credentials, trusted


@contextmanager
def new_directory(directory: Path) -> Iterator[Path]:
    """Yield a new directory. If the block succeeds, rename it durably to `directory`.

    Raises ConfigError if `directory` is not empty or cannot be created. The new directory is
    removed after every error. After the block it may belong to another user, so root must not open
    its files any more.
    """
    directory = directory.absolute()
    require_unused(directory)
    new = directory.with_name(f".{directory.name}.new-{secrets.token_hex(4)}")
    try:
        with private_folder(new) as private:
            if any(private.iterdir()):
                raise FileExistsError(f"another program has replaced {new}")
            owner = future_owner(private, directory.name)
            # Errors show this path, so keep the plain one where only root is involved.
            place = new if owner is None and is_safe_from_users(new) else private
            (place / ".gitignore").write_text(_IGNORE_ALL)
            yield place
            mark_as_own(place)
            if owner is not None:
                hand_over(private, owner)
            sync_directory(place)
        new.rename(directory)
        sync_directory(directory.parent)
    except OSError as error:
        raise ConfigError(f"{directory} cannot be created: {error}") from error
    finally:
        shutil.rmtree(new, ignore_errors=True)


def require_unused(directory: Path) -> None:
    """Raise ConfigError unless a directory is missing or empty."""
    if not exists(directory):
        return
    if not is_dir(directory):
        raise ConfigError(f"{directory} is a file; choose a directory that does not exist yet")
    found = sorted(path.name for path in directory.iterdir())
    if CONFIG_FILE in found or STORE_DIRECTORY in found:
        raise ConfigError(
            f"{directory} already has a node ({', '.join(found)}); start it with `kvp2p serve`"
        )
    if found:
        raise ConfigError(
            f"{directory} is not empty: it contains {', '.join(found[:5])}; choose a new directory"
        )
    if os.path.ismount(directory):
        raise ConfigError(
            f"{directory} is a mount point, which cannot be replaced; choose a directory inside it"
        )


def settings_text(name: str, given: Mapping[str, object]) -> str:
    """Return the text of `kvp2p.toml` for a node with these settings."""
    lines = [f"# Settings of node {name}. All other settings have their defaults."]
    lines += [f"{key} = {toml_value(value)}" for key, value in given.items()]
    return "\n".join(lines) + "\n"


def write_settings(path: Path, name: str, given: Mapping[str, object]) -> None:
    """Write `kvp2p.toml` durably."""
    with path.open("w", encoding="utf-8") as file:
        file.write(settings_text(name, given))
        file.flush()
        os.fsync(file.fileno())


def _write_first_rows(
    store: LmdbStore,
    identity: Identity,
    credentials: Credentials,
    admin_token: str,
    enrolment: Enrolment | None,
) -> None:
    with store.write() as txn:
        txn.set_credentials(credentials)
        if enrolment is not None:
            txn.set_enrolment(enrolment)
        if admin_token:
            wall_ms = time.time_ns() // 1_000_000
            outcome = write_alone(
                txn, _first_rows(identity, credentials, admin_token, wall_ms), wall_ms
            )
            assert outcome.ending is Ending.ACKED


def _first_rows(
    identity: Identity, credentials: Credentials, admin_token: str, wall_ms: int
) -> list[Put]:
    token_hash = system_rows.hash_token(admin_token)
    token = system_rows.Token(
        token_hash=token_hash,
        token_id=token_hash.hex()[:16],
        name="first admin token",
        account=identity.account,
        permissions=frozenset({system_rows.Permission.ADMIN}),
        namespaces=None,
        expires_at=0,
        created_ms=wall_ms,
    )
    salt = secrets.token_bytes(KEY_BYTES)
    occasion = signing_occasion(credentials.authority, ())
    signing = next_signing_row(identity.cluster, credentials.cluster_key, salt, None, occasion)
    admitted = admission(identity.node, public_key_of(credentials.private_key))
    rows: tuple[tuple[bytes, bytes], ...] = (
        system_rows.encode_token(token),
        (CLUSTER_VERSION_KEY, encode_cluster_version(CLUSTER_VERSIONS.newest)),
        (AUTHORITY_KEY, credentials.authority),
        (SIGNING_KEY, system_rows.encode_value(signing)),
        (admitted.key, admitted.value),
        (system_rows.VOTERS_KEY, system_rows.encode_voters([VoterId(identity.node)])),
        (
            system_rows.account_key(identity.account),
            system_rows.encode_account(f"cluster of {identity.name}"),
        ),
    )
    return [Put(SYSTEM_NAMESPACE, key, value) for key, value in rows]
