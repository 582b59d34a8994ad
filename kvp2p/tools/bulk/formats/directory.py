"""Reads a directory for `kvp2p import` and `rollout`: each path is a key.

Decides: a relative link within the directory counts as its target, and any other relative one is
refused. An absolute link belongs to its machine, as in `sites-enabled` of nginx, and is skipped.
Modes and empty folders are not kept.
Keeps true:
* `.git` and files outside the directory are never read, also not through a link. So a pull request
  cannot publish the secrets of the machine that imports it.
* A file that git ignores is read only if `--include` matches its real path. So a committed link
  cannot give it a name that is included. All paths are checked before the first file is read.
* Each path that is excluded or reported as skipped is in `SkippedKeys`, so its keys stay.
* The volume of a ConfigMap, or a directory of `sync`, is read as its program sees it, in one state.
In and out: a directory in; writes out, with their values in a spool. Raises Failure.
"""

import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.path_checks import exists, is_dir, is_file
from kvp2p.schema.validation.key_validation import require_key
from kvp2p.tools.bulk.formats.git_ignored import GitCannotAnswer, ignored_among
from kvp2p.tools.bulk.spool import Spool
from kvp2p.tools.bulk.writes import KeyWrite
from kvp2p.tools.content_type import guessed_type
from kvp2p.tools.failures import REFUSED, Failure, usage
from kvp2p.tools.ignore_patterns import IgnorePatterns, pattern_of
from kvp2p.tools.output import count_progress, escaped, say
from kvp2p.tools.reserved_keys import is_reserved
from kvp2p.tools.sync.safe_names import CURRENT_FOLDER, DATA_LINK

# A few links to folders can make any number of paths [I9]. Guess.
PATHS_MAX: Final = 1_000_000
_NAMED_MAX: Final = 20  # --json has all


def patterns_of(option: Sequence[str] | None) -> IgnorePatterns:
    """Return the patterns of `--exclude` or `--include`."""
    return IgnorePatterns(option or (), ignores_case=False)


@dataclass(slots=True)
class SkippedKeys:
    """The keys that a source has, but whose values were not read. They must stay as they are.

    Each of `paths` may be a folder, so it also stands for the keys below it. `excluded` also
    matches keys without a file, so a command does the same in each checkout.
    """

    keys: set[str] = field(default_factory=set)
    paths: set[str] = field(default_factory=set)
    excluded: IgnorePatterns = field(default_factory=lambda: patterns_of(None))

    def __contains__(self, key: object) -> bool:
        path = str(key)
        while path and path not in self.paths:
            path = path.rpartition("/")[0]
        return bool(path) or key in self.keys or self.excluded.matches(str(key))


def read_directory(
    directory: Path,
    spool: Spool,
    skipped: SkippedKeys,
    include: Sequence[str] | None = None,
    prefix: str = "",
) -> list[KeyWrite]:
    """Return a put for each file with the prefix, with the type that its name suggests.

    Leave out what `skipped` excludes, and add to it.
    """
    files, writes = {}, []
    try:
        directory.stat()  # `resolve` would raise another error for a loop of links
        refuse_link_of_checkout(directory)
        targets = {directory: directory.resolve()}
        for pattern in (*skipped.excluded.lines, *(include or ())):
            _refuse_path_of_the_shell(pattern, targets[directory])
        paths = _paths([targets[directory]], "", skipped, targets)
        for count, (key, path) in enumerate(paths, start=1):
            if count > PATHS_MAX:
                usage(f"{directory} has more than {PATHS_MAX} paths; import it in parts")
            if is_file(path):
                files[key] = path
        chosen = {key: path for key, path in files.items() if key.startswith(prefix)}
        _refuse_ignored(directory, targets[directory], list(chosen.values()), patterns_of(include))
        _refuse_lost_links(targets[directory], skipped, prefix)
        with count_progress("reading", len(chosen)) as advance:
            for key, path in chosen.items():
                writes.append(_read_file(key, path, spool))
                advance()
    except OSError as error:
        usage(f"cannot read {error.filename or directory}: {error.strerror}")
    if any(Path(os.path.realpath(link)) != target for link, target in targets.items()):
        usage(f"{directory} has switched to other files while it was read; run the command again")
    if not files:  # such as a submodule that was not fetched
        excluding = " and --exclude" if skipped.excluded.lines else ""
        usage(f"{directory} has no files; check the path{excluding}")
    if not writes:
        usage(f"no path in {directory} begins with {prefix!r}; --prefix only chooses among them")
    if others := len(files) - len(writes):
        say(f"Skipped, because they lack the prefix: {others}")
    return writes


def _refuse_path_of_the_shell(pattern: str, root: Path) -> None:
    """Refuse a pattern such as `config/.env` for the directory `config`. It would match nothing."""
    path = Path(os.path.realpath(Path(pattern).parent), Path(pattern).name)
    meant = path.relative_to(root).as_posix() if root in path.parents else None
    is_misplaced = (
        meant not in (None, pattern.strip("/"))
        and "/" in pattern.rstrip("/")
        and not pattern.startswith("*")
        and not exists(root / pattern.lstrip("/"))
    )
    if is_misplaced or pattern.startswith(("./", "../")):
        right = shlex.quote(f"/{meant or Path(pattern).as_posix().removeprefix('../')}")
        usage(f"the pattern {pattern!r} must be relative to the directory; write {right}")


def _refuse_ignored(
    directory: Path, root: Path, files: list[Path], include: IgnorePatterns
) -> None:
    """Refuse the files below `root` that git ignores, unless they are included."""
    if include.lines:
        files = [path for path in files if not include.matches(path.relative_to(root).as_posix())]
    try:
        ignored = ignored_among(root, files)
    except GitCannotAnswer as error:
        message = f"cannot find out which files of {directory} git ignores: {error}"
        advice = (
            "Such files may have secrets. Make `git status` work there. Or, to publish all files "
            "that --exclude does not name, add --include '*'."
        )
        raise Failure(REFUSED, "ignored_files", message, advice) from error
    if ignored:
        lines, options = _listed(ignored)
        raise Failure(
            REFUSED,
            "ignored_files",
            f"git ignores these paths in {directory}, so they may have secrets:{lines}",
            f"To leave them out, add: {options}\nTo publish one, name it with --include instead.",
            {"ignored": ignored},
        )


def _refuse_lost_links(root: Path, skipped: SkippedKeys, prefix: str) -> None:
    """Refuse the relative links whose targets are not read. Their keys would be missing or old."""
    lost = [
        key
        for key in sorted(skipped.paths)
        if (key.startswith(prefix) or prefix.startswith(f"{key}/"))
        and (link := root / key).is_symlink()
        and not link.readlink().is_absolute()
        and not (exists(link) and link.resolve().is_relative_to(root))
    ]
    if lost:
        lines, options = _listed(lost)
        message = f"these links lead out of the directory, or nowhere:{lines}"
        advice = f"Put their files in their place. Or, to leave their keys alone, add: {options}"
        raise Failure(REFUSED, "bad_link", message, advice, {"links": lost})


def _listed(paths: list[str]) -> tuple[str, str]:
    """Return the first paths as the lines of a message, and as the options that exclude them."""
    named = paths[:_NAMED_MAX]
    lines = "".join(f"\n  {escaped(path)}" for path in named)
    lines += f"\n  and {len(paths) - len(named)} more" if paths != named else ""
    return lines, " ".join(f"--exclude {shlex.quote(pattern_of(path))}" for path in named)


def refuse_link_of_checkout(path: Path) -> None:
    """Refuse a path that leads into `.git`, or through a link in a checkout.

    The author of a commit chooses the target of such a link. Even inside the checkout, it may be a
    file that git ignores, such as `.env`. A checkout from an archive has no `.git`, so a link to a
    folder that contains it is refused everywhere.
    """
    if any(map(_is_git, Path(os.path.realpath(path)).parts)):
        usage(f"{path} leads into .git, which is never read")
    for link in _links_on(_as_in_the_shell(path)) if exists(path) else ():
        if link.resolve() in link.parents or any(exists(up / ".git") for up in link.parents):
            usage(
                f"{link} is a link in a git checkout, or to a folder that contains it. A commit "
                "could lead it to secret files. If you mean its target, name that"
            )


def _as_in_the_shell(path: Path) -> Path:
    """Return an absolute path that still has the links which `cd` has followed."""
    shell = Path(os.environ.get("PWD", ""))
    return (shell / path if exists(shell) and shell.samefile(".") else path).absolute()


def _links_on(path: Path) -> Iterator[Path]:
    """Yield each link that the system follows for an existing path, also from another link."""
    for found in filter(Path.is_symlink, (path, *path.parents)):
        link = found.parent.resolve() / found.name
        yield link
        yield from _links_on(link.parent / link.readlink())


def _paths(
    folders: list[Path], prefix: str, skipped: SkippedKeys, targets: dict[Path, Path]
) -> Iterator[tuple[str, Path]]:
    """Yield the key and the real path of all files and folders below the last of `folders`.

    `folders` are the real paths of all folders on the way, from the root on. `targets` gets each
    link that switches a whole folder, with its target before that folder is read.
    """
    if has_layout := (switch := folders[-1] / DATA_LINK).is_symlink():
        targets.setdefault(switch, Path(os.path.realpath(switch)))
    for entry in sorted(folders[-1].iterdir()):
        key = prefix + entry.name
        if _is_git(entry.name) or is_reserved(f"{key}/") or (has_layout and _is_of_layout(entry)):
            continue
        # `isdir` does not raise for a link into a folder that is closed.
        end = "/" if skipped.excluded.lines and os.path.isdir(entry) else ""  # noqa: PTH112
        if skipped.excluded.matches(key + end):
            continue
        path = Path(os.path.realpath(entry)) if entry.is_symlink() else entry
        # `realpath` gives up at a loop, and may then return a path that still has links.
        why = _why_skipped(entry, path, folders) if exists(entry) else "the link leads nowhere"
        if not why and skipped.excluded.lines and _is_excluded(path, end, folders[0], skipped):
            why = "it leads through a link to a path that is excluded"
        if why:
            say(f"Skipped {escaped(key)}: {why}.")
            skipped.paths.add(key)
            continue
        try:
            require_key(os.fsencode(key))
        except RequestError as error:
            usage(f"the path {escaped(key)} cannot be a key: {error.message}. Rename it")
        yield key, path
        if is_dir(path):
            yield from _paths([*folders, path], f"{key}/", skipped, targets)


def _is_excluded(path: Path, end: str, root: Path, skipped: SkippedKeys) -> bool:
    """The folders behind `..data` are no part of a name, so a pattern such as `.*` spares them."""
    parts = path.relative_to(root).parts
    name = "/".join(part for part in parts if not part.startswith(("..", CURRENT_FOLDER)))
    return bool(name) and skipped.excluded.matches(name + end)


def _is_of_layout(entry: Path) -> bool:
    """Return whether an entry beside `..data` belongs to the layout, and is none of its files."""
    is_own_file = entry.is_symlink() and entry.readlink() == Path(DATA_LINK, entry.name)
    return entry.name == CURRENT_FOLDER or (entry.name.startswith("..") and not is_own_file)


def _is_git(name: str) -> bool:
    return name.lower() == ".git"  # some file systems ignore the case


def _why_skipped(entry: Path, path: Path, folders: list[Path]) -> str:
    if not path.is_relative_to(folders[0]):
        return "the link leaves the directory"
    if any(map(_is_git, path.relative_to(folders[0]).parts)):
        return "the link leads into .git"
    if entry.is_symlink() and entry.readlink().is_absolute():
        return "the link is absolute; to import its target, make it relative"
    if path in folders:
        return "the link leads to a folder that contains it"
    return "" if is_file(path) or is_dir(path) else "it is neither a file nor a folder"


def _read_file(key: str, path: Path, spool: Spool) -> KeyWrite:
    if (size := path.stat().st_size) > VALUE_BYTES_MAX:
        usage(
            f"{escaped(key)} has {size} bytes; the limit is {VALUE_BYTES_MAX}. Split or remove it"
        )
    value = path.read_bytes()
    # The slash keeps a name such as `data:x` from being read as a URL.
    media_type = guessed_type(Path("/", key), BytesIO(value), is_compressed=False)
    headers = {"content-type": media_type} if media_type else None
    return KeyWrite(key, spool.add(value), headers=headers)
