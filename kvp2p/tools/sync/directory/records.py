"""What `kvp2p sync` stores about its directory. One `DirectoryRecord` is one file of JSON."""

from msgspec import field

from kvp2p.core.formats import MapStruct


class SyncedFile(MapStruct, frozen=True):
    """A file that `sync` has made. Equal `source` texts mean equal contents. `digest` is SHA-256.

    The size and the time show whether another program has changed the file.
    """

    source: str = field(name="source")
    digest: str = field(name="digest")
    size: int = field(name="size")
    modified_ns: int = field(name="modified_ns")


class StateManifest(MapStruct, frozen=True, omit_defaults=True):
    """The files and folders that `sync` has made, `KeyState.versions`, and the prefix of the keys.

    Only releases before 0.3.0 use `links`, and they store no prefix. `positions` are those of
    the `KeyState`, from 0.4.0 on.
    """

    files: dict[str, SyncedFile] = field(name="files")
    folders: list[str] = field(name="folders")
    links: list[str] = field(name="links")
    versions: dict[str, str] = field(name="versions")
    prefix: bytes | None = field(name="prefix", default=None)
    positions: dict[str, str] = field(name="positions", default_factory=dict)

    @property
    def has_keys(self) -> bool:
        """Whether the state was made from any key."""
        return any(self.versions.values())


class StoredContent(MapStruct, frozen=True):
    """The file `name` in the own folder, and what it gets when it is shown.

    -1 sets no owner. `acl` is a POSIX access control list, as Linux stores it.
    """

    name: str = field(name="name")
    mode: int = field(name="mode")
    user: int = field(name="user", default=-1)
    group: int = field(name="group", default=-1)
    acl: bytes = field(name="acl", default=b"")


class SavedFile(MapStruct, frozen=True):
    """The copy of a file that a switch replaces or removes. `identity` tells the original."""

    content: StoredContent = field(name="content")
    identity: str = field(name="identity")


class WayBack(MapStruct, frozen=True):
    """How to undo a switch: show the `saved` files, and remove those that were `added`.

    `manifest` is that of the state before. `folders` are the folders of both states. While the
    way back `is_due`, the files may be neither of the two states.
    """

    manifest: StateManifest | None = field(name="manifest")
    saved: dict[str, SavedFile] = field(name="saved")
    added: list[str] = field(name="added")
    folders: list[str] = field(name="folders")
    is_due: bool = field(name="is_due")


class DirectoryRecord(MapStruct, frozen=True):
    """`manifest` is that of the last whole state. `has_loaded` says that a reload has succeeded."""

    manifest: StateManifest | None = field(name="manifest", default=None)
    way_back: WayBack | None = field(name="way_back", default=None)
    is_reload_due: bool = field(name="is_reload_due", default=False)
    has_loaded: bool = field(name="has_loaded", default=False)
