"""Lists a folder in which other programs may have stored objects too.

obstore rejects a whole page of a listing if one name has a control character, or a segment that is
empty, "." or "..". A script that joins `kv/` and `/note.txt` makes such a name.

Decides: how a listing gets past such names.
Keeps true: a listing has all names that kvp2p has stored, or it fails. It may lack other names.
In and out: a folder in, which is "" or ends with "/". Errors are those of obstore, and OSError.
"""

import errno
import re
from pathlib import Path
from stat import S_ISDIR
from typing import Any, Final

from obstore.exceptions import InvalidPathError

from kvp2p.core.archive.objects import FolderListing

# All names that kvp2p stores sort between these two. "/" and "." sort before them.
_BEFORE_OWN_NAMES, _AFTER_OWN_NAMES = "0", "z"
_OWN_FOLDER: Final = re.compile(r"[0-9a-z/-]+/")
_UNFINISHED_FILE: Final = re.compile(r".*#\d+")  # obstore renames it when it is complete
_PAGE_NAMES: Final = 1_000  # as many as S3 returns


def list_directory(directory: Path, folder: str) -> FolderListing:
    """List a folder below the directory of a `file://` URL."""
    try:
        paths = sorted((directory / folder).iterdir())
    except FileNotFoundError, NotADirectoryError:
        paths = []
    folders = []
    sizes = {}
    for path in paths:
        if not path.name.isprintable() or _UNFINISHED_FILE.fullmatch(path.name):
            continue
        try:
            found = path.stat()
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ELOOP):  # just removed, or a broken link
                continue
            raise
        if S_ISDIR(found.st_mode):
            folders.append(f"{folder}{path.name}/")
        else:
            sizes[folder + path.name] = found.st_size
    return FolderListing(folders, sizes)


def list_server(store: Any, folder: str) -> FolderListing:
    """List a folder with a client of obstore.

    obstore takes an error in the body of an answer with 200 for an empty last page. So a listing
    that is empty, or ends with a full page, is requested once more.
    """
    listing = _list_once(store, folder)
    if _name_count(listing) % _PAGE_NAMES:
        return listing
    return max(listing, _list_once(store, folder), key=_name_count)


def _name_count(listing: FolderListing) -> int:
    return len(listing.folders) + len(listing.sizes)


def _list_once(store: Any, folder: str) -> FolderListing:
    try:
        found = store.list_with_delimiter(folder or None)
    except InvalidPathError:
        return _list_from_first_own_name(store, folder)
    sizes = {stored["path"]: stored["size"] for stored in found["objects"]}
    return FolderListing([f"{prefix}/" for prefix in found["common_prefixes"]], sizes)


def _list_from_first_own_name(store: Any, folder: str) -> FolderListing:
    """List a folder from the first name that kvp2p may have stored.

    Only a recursive listing can begin at a name. So skip each subfolder after its first page.
    """

    def pages_after(name: str) -> Any:
        return store.list(folder or None, offset=name, chunk_size=_PAGE_NAMES)

    folders = set()
    sizes = {}
    pages = pages_after(folder + _BEFORE_OWN_NAMES)
    while page := next(pages, None):
        name = rest = ""
        for stored in page:
            first, slash, rest = stored["path"].removeprefix(folder).partition("/")
            name = folder + first + slash
            if slash:
                folders.add(name)
            else:
                sizes[name] = stored["size"]
        if _OWN_FOLDER.fullmatch(name) and rest < _AFTER_OWN_NAMES:
            pages = pages_after(name + _AFTER_OWN_NAMES)
    return FolderListing(sorted(folders), sizes)
