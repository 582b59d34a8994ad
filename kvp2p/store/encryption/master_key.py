"""The master key of a node: where it comes from, and how a process gets it.

Decides: the forms of the setting `master_key`, and of the key itself: 64 hex digits, 32 bytes.

    file:PATH           the content of a file; a relative path begins at the data directory
    environment:NAME    the value of an environment variable
    command:TEXT        the output of a shell command, for example of a key management service

Keeps true:
* A process remembers each master key that it has read, and so do the processes that it forks. So a
  restarted child of a node needs neither the file nor the service. Exception: after `kvp2p encrypt`
  has changed the master key of a running node, its children read the new file.
* A running node never runs the command, because its requests would wait. It runs the command only
  when it starts, and `kvp2p encrypt` refuses a change that would need it (`encrypt_node.py`).
* The environment of a command has no token of kvp2p. If root only reads the store of another user,
  the command in that user's settings runs as that user, and without the variables of root.
* `repr`, error texts and logs never show a key. They show its fingerprint: 16 hex digits of a hash.
In and out: a setting in, a `MasterKey` out. `data_keys.py` uses it to encrypt the other keys.
"""

import os
import pwd
import re
import signal
import subprocess
import time
import tomllib
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

from kvp2p.core.errors import ConfigError, KvError, MasterKeyError, MasterKeyUnavailable

SETTING: Final = "master_key"
# How long the command may run; guess.
COMMAND_SECONDS_MAX: Final = 10.0
# After a failure, a process does not try again for this long. Otherwise each request to a gateway
# could start the command. Guess.
_RETRY_SECONDS: Final = 5.0
_KEY_FORM: Final = re.compile(r"[0-9a-fA-F]{64}", re.ASCII)
_FORMS: Final = "file:PATH, environment:NAME or command:TEXT"
_SETTINGS_FILE: Final = "kvp2p.toml"
_TOKEN_VARIABLES: Final = ("KVP2P_TOKEN", "KVP2P_JOIN_TOKEN")
# Other variables may have a token too, such as CLOUDFLARE_API_TOKEN. All tokens have this form.
_TOKEN_FORM: Final = re.compile(r"\bkv[a-z]{0,16}_(\d{1,3}\.)?[\w-]{43}", re.ASCII)


@dataclass(frozen=True, slots=True)
class MasterKey:
    """A master key. `fingerprint` identifies it, and does not reveal it."""

    key: bytes = field(repr=False)
    fingerprint: str


# The master keys that this process has read, by fingerprint.
_known: dict[str, MasterKey] = {}
# The last failure for each data directory: when it happened, and the error.
_failures: dict[Path, tuple[float, MasterKeyError]] = {}
_follows_settings = True  # see `only_known_keys`


def check_setting(setting: str) -> None:
    """Raise ConfigError if the setting has an invalid form."""
    kind, colon, rest = setting.partition(":")
    if kind not in ("file", "environment", "command") or not colon or not rest.strip():
        # Do not show the setting: it could be the key itself.
        raise ConfigError(f"{SETTING} must be {_FORMS}; it cannot be the key itself")


def read_master_key(setting: str, directory: Path, *, author: int | None = None) -> MasterKey:
    """Read the master key from the place that the setting names, and remember it.

    `directory` is the data directory. Root runs a command as the user with the id `author`. Raises
    MasterKeyUnavailable if there is no key, and MasterKeyError if it has an invalid form, or if
    every user of the machine can read its file.
    """
    check_setting(setting)
    kind, _, rest = setting.partition(":")
    if kind == "file":
        text = _read_file(directory / rest)
    elif kind == "environment":
        text = _read_variable(rest)
    else:
        text = _run_command(rest, directory, author)
    if not _KEY_FORM.fullmatch(text.strip()):
        raise MasterKeyError(
            f"the master key from {redacted(setting)} is invalid ({len(text.strip())} characters);"
            " it must have 64 hex digits, as `openssl rand -hex 32` prints"
        )
    key = bytes.fromhex(text.strip())
    fingerprint = blake2b(key, digest_size=8, person=b"kvp2p master key").hexdigest()
    return _known.setdefault(fingerprint, MasterKey(key, fingerprint))


@contextmanager
def only_known_keys() -> Iterator[None]:
    """Within the block, this process ignores the setting of each data directory."""
    global _follows_settings
    followed, _follows_settings = _follows_settings, False
    try:
        yield
    finally:
        _follows_settings = followed


def find_master_key(fingerprints: Collection[str], directory: Path) -> MasterKey:
    """Return the master key with one of these fingerprints.

    If this process does not have it yet, read it from the place that `kvp2p.toml` in the data
    directory names. Raises MasterKeyUnavailable if there is no key at this place, and
    MasterKeyError if it has another key or no place is set.
    """
    for fingerprint in fingerprints:
        if fingerprint in _known:
            return _known[fingerprint]
    if not _follows_settings:
        needed = f"the master key with the fingerprint {' or '.join(fingerprints)}"
        if _known:
            raise MasterKeyError(
                f"the store in {directory} needs {needed}, but the given one has"
                f" {[*_known][-1]}. Say with --master-key where the right one is"
            )
        raise MasterKeyError(
            f"the store in {directory} needs {needed}. Say with --master-key where it is. An"
            f" attacker may have written the setting in {_SETTINGS_FILE}, so it counts only if this"
            " release has run the node with it on this machine since the last boot"
        )
    failed_at, failure = _failures.get(directory, (0.0, None))
    if failure is not None and time.monotonic() - failed_at < _RETRY_SECONDS:
        raise type(failure)(str(failure))
    try:
        return _read_fitting(fingerprints, directory)
    except MasterKeyError as error:
        _failures[directory] = time.monotonic(), error
        raise


def restart_problem(fingerprints: Collection[str], directory: Path) -> str:
    """Return why a node with this data directory would not get its master key if it started now.

    Return "" if there is no problem. A command is not run, because it may be slow.
    """
    try:
        if not (setting_of(directory) or "").startswith("command:"):
            _read_fitting(fingerprints, directory)
    except KvError as error:
        return str(error)
    return ""


def _read_fitting(fingerprints: Collection[str], directory: Path) -> MasterKey:
    try:
        setting = setting_of(directory)
        found = None
        if setting is not None:
            found = read_master_key(setting, directory, author=_author_of_settings(directory))
    except ConfigError as error:
        raise MasterKeyError(str(error)) from error
    if setting is None or found is None:
        raise MasterKeyError(
            f"the store in {directory} is encrypted, but {directory / _SETTINGS_FILE} does not say"
            f" where its master key is; add the setting {SETTING}: {_FORMS}"
        )
    if found.fingerprint not in fingerprints:
        raise MasterKeyError(
            f"the master key from {redacted(setting)} is not the key of the store in "
            f"{directory}: its"
            f" fingerprint is {found.fingerprint}, but the store needs {' or '.join(fingerprints)}."
            " Put the right key back. Only `kvp2p encrypt --master-key` can change it"
        )
    return found


def _author_of_settings(directory: Path) -> int:
    """Return the id of a user who can change the settings: root only if no other user can."""
    settings = directory / _SETTINGS_FILE
    return directory.stat().st_uid or settings.stat().st_uid


def setting_of(directory: Path) -> str | None:
    """Return the setting `master_key` of a data directory, or None if it has none."""
    path = directory / _SETTINGS_FILE
    try:
        setting = tomllib.loads(path.read_text(encoding="utf-8")).get(SETTING)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise MasterKeyUnavailable(
            f"{path} cannot be read, so the place of the master key is unknown: {error}"
        ) from error
    if setting is not None and not isinstance(setting, str):
        raise ConfigError(f"{path}: {SETTING} must be {_FORMS}")
    return setting


def redacted(setting: str) -> str:
    """Return a setting for error texts. A command is left out, because it may have a password."""
    return "the command in kvp2p.toml" if setting.startswith("command:") else setting


def _read_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            text = file.read(4096)
    except OSError as error:
        raise MasterKeyUnavailable(
            f"the master key file {path} cannot be read: {error.strerror}. Put it back, or name"
            f" another place with the setting {SETTING}"
        ) from error
    # The group may read it, because systemd and Kubernetes pass secrets to a service in this way.
    if mode & 0o007:
        raise MasterKeyError(
            f"every user of this machine can use the master key file {path}, so the encryption"
            f" protects nothing; run `chmod o= {path}`"
        )
    return text.decode("utf-8", "replace")


def _read_variable(name: str) -> str:
    text = os.environ.get(name)
    if text is None:
        raise MasterKeyUnavailable(
            f"the environment variable {name} is not set; it must have the master key"
        )
    return text


def _run_command(command: str, directory: Path, author: int | None) -> str:
    what = "the command that prints the master key"
    environment = {
        name: value
        for name, value in os.environ.items()
        if name not in _TOKEN_VARIABLES and not _TOKEN_FORM.search(value)
    }
    identity: dict[str, Any] = {}
    if author and os.geteuid() == 0:
        identity = {"user": author, "group": author, "extra_groups": []}
        environment = {"PATH": os.environ.get("PATH", os.defpath)}
        with suppress(KeyError):  # a user of a container may have no entry
            user = pwd.getpwuid(author)
            groups = os.getgrouplist(user.pw_name, user.pw_gid)
            identity |= {"group": user.pw_gid, "extra_groups": groups}
            environment["HOME"] = user.pw_dir
    try:
        process: subprocess.Popen[bytes] = subprocess.Popen(
            ["/bin/sh", "-c", command],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,  # so that all processes of the command can be killed
            **identity,
        )
    except OSError as error:
        raise MasterKeyUnavailable(f"{what} cannot be run: {error}") from error
    with process:
        try:
            output, complaint = process.communicate(timeout=COMMAND_SECONDS_MAX)
        except BaseException as error:
            os.killpg(process.pid, signal.SIGKILL)
            if isinstance(error, subprocess.TimeoutExpired):
                raise MasterKeyUnavailable(
                    f"{what} did not end within {COMMAND_SECONDS_MAX:g} s"
                ) from error
            raise
    if process.returncode:
        shown_complaint = complaint.decode("utf-8", "replace").strip()[-300:]
        raise MasterKeyUnavailable(
            f"{what} failed with status {process.returncode}: "
            f"{shown_complaint or 'it printed no error'}"
        )
    return output.decode("utf-8", "replace")
