"""The init container of `kubernetes.yaml`: creates the node of a pod, and writes its settings.

Decides: whether a pod with an empty volume creates a cluster, joins one, or waits.
Keeps true:
* Only the pod with the number 0 creates a cluster, and only if the Secret is empty and no node
  answers. So a first pod that has lost its volume joins, and does not start a second cluster.
* A new cluster runs only after its admin token is in the Secret. The first node is created under
  another name, and renamed after that. The program may be killed at any time.
* The admin token is sent only to nodes with a certificate of the cluster's authority.
* A pod that has a node needs neither Kubernetes nor another node to start.
In and out: the settings and the Secret in; a data directory out, and the Secret of a new cluster.
"""

import argparse
import base64
import json
import os
import shutil
import signal
import ssl
import sys
import time
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import httpcore2

from kvp2p.atomic_file import replace_atomically, sync_directory
from kvp2p.core.errors import ConfigError, KvError
from kvp2p.net.addresses import connection_failure
from kvp2p.net.tls.contexts import joining_context, verifying_context
from kvp2p.path_checks import exists
from kvp2p.runtime.config import CA_FILE, CONFIG_FILE, build_config
from kvp2p.server.offline.data_directory import create_cluster, create_member, settings_text

_REQUEST_ERRORS: Final = (
    httpcore2.NetworkError,
    httpcore2.TimeoutException,
    httpcore2.ProtocolError,
    ValueError,
)
RETRY_SECONDS: Final = 1.0  # a guess
TIMEOUT_SECONDS: Final = 10.0  # a node needs at most 6 s for a write
# `init` and `encrypt` write these settings of a node. They stay, unless the ConfigMap has them.
_KEPT_SETTINGS: Final = ("join", "master_key")
_VARIABLES: Final = ("POD_NAME", "POD_NAMESPACE")
_TOKEN: Final = "token"


class NotYet(Exception):
    """The pod must wait and try again. The message says for what."""


class AdminSecret:
    """The Secret in Kubernetes with the admin token and the authority of the cluster."""

    def __init__(self, name: str, service_account: Path) -> None:
        self.name = name
        self._service_account = service_account
        self._version = ""

    def read(self) -> dict[str, str]:
        """Return the fields. Raises NotYet."""
        secret = self._request("GET", None)
        self._version = secret["metadata"]["resourceVersion"]
        data = secret.get("data") or {}
        return {name: base64.b64decode(text).decode() for name, text in data.items()}

    def write(self, fields: Mapping[str, str]) -> None:
        """Set fields, unless the Secret has changed since `read`.

        Raises NotYet; then the fields may have been set or not.
        """
        data = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        self._request("PATCH", {"metadata": {"resourceVersion": self._version}, "data": data})

    def _request(self, method: str, document: object) -> Any:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        namespace = os.environ["POD_NAMESPACE"]
        url = f"https://{authority}/api/v1/namespaces/{namespace}/secrets/{self.name}"
        headers = {
            # Read the token each time, because Kubernetes replaces it.
            "Authorization": f"Bearer {(self._service_account / 'token').read_text().strip()}",
            "Content-Type": "application/merge-patch+json",
        }
        trust = verifying_context(cafile=self._service_account / "ca.crt")
        try:
            return _json_of(method, url, headers, trust, document)
        except NotYet as error:
            raise NotYet(
                f"Kubernetes gives no access to the Secret {self.name}: {error}"
            ) from error


def _json_of(
    method: str,
    url: str,
    headers: Mapping[str, str],
    trust: ssl.SSLContext,
    document: object = None,
) -> Any:
    """Send a request, and return the JSON of the response. Raises NotYet for any failure."""
    body = None if document is None else json.dumps(document).encode()
    fields = {"Host": urlsplit(url).netloc, "Content-Type": "application/json", **headers}
    timeouts = dict.fromkeys(("connect", "write", "read"), TIMEOUT_SECONDS)
    try:
        with httpcore2.ConnectionPool(trust) as pool:
            answer = pool.request(
                method,
                url,
                headers=[*fields.items()],
                content=body,
                extensions={"timeout": timeouts},
            )
        if 200 <= answer.status < 300:
            return json.loads(answer.content)
    except _REQUEST_ERRORS as error:
        raise NotYet(f"no answer from {url}: {connection_failure(error)}") from error
    text = answer.content.decode(errors="replace").strip()[:400]
    raise NotYet(f"{url} answered {answer.status}: {text}")


def read_settings(file: Path, directory: Path) -> dict[str, object]:
    """Return the checked settings for this pod, by names such as `audit.to`. Raises ConfigError."""
    try:
        text = file.read_text(encoding="utf-8")
        for name in _VARIABLES:
            text = text.replace(f"${{{name}}}", os.environ[name])
        document = tomllib.loads(text)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file} cannot be read: {error}") from error
    build_config(directory, document, str(file))
    settings: dict[str, object] = {}
    for name, value in document.items():
        if isinstance(value, dict):
            settings |= {f"{name}.{inner}": setting for inner, setting in value.items()}
        else:
            settings[name] = value
    return settings


def update_settings(directory: Path, name: str, settings: Mapping[str, object]) -> None:
    """Write the settings of an existing node. Without a change, this also works on a full disk."""
    file = directory / CONFIG_FILE
    before = file.read_text(encoding="utf-8")
    old = tomllib.loads(before)
    after = settings_text(
        name, {name: old[name] for name in _KEPT_SETTINGS if name in old} | {**settings}
    )
    if tomllib.loads(after) != old:
        with replace_atomically(file) as stream:
            stream.write(after.encode())


def create_node(
    directory: Path, name: str, settings: Mapping[str, object], secret: AdminSecret, url: str
) -> str:
    """Create the node of this pod, and return what was done. Raises NotYet."""
    fields = secret.read()
    first = directory.with_name(f"{directory.name}.first")
    if not fields.get(_TOKEN) or not fields.get(CA_FILE):
        _require_first_pod(name, secret, url)
        shutil.rmtree(first, ignore_errors=True)
        # Later pods have names in the same domain.
        host, _, domain = str(settings.get("advertise")).partition(".")
        pods = (f"*.{domain}",) if host == name and domain else ()
        created = create_cluster(first, name, settings, more_names=pods)
        fields = {_TOKEN: created.admin_token, CA_FILE: created.ca_file.read_text()}
        secret.write(fields)
    if exists(first / CA_FILE) and (first / CA_FILE).read_text() == fields[CA_FILE]:
        first.rename(directory)
        sync_directory(directory.parent)
        return f"created a cluster; its admin token is in the Secret {secret.name}"
    try:
        join_token = _json_of(
            "POST",
            f"{url}/admin/v1/join-tokens",
            {"Authorization": f"Bearer {fields[_TOKEN].strip()}"},
            verifying_context(cadata=fields[CA_FILE]),
        )["join_token"]
        create_member(directory, name, join_token, settings)
    except (NotYet, ConfigError, ssl.SSLError) as error:
        raise NotYet(
            f"cannot join the cluster of the Secret {secret.name}: {error}. This is normal while"
            " the first pod starts. If it lasts, see `kvp2p deploy kubernetes.md`"
        ) from error
    return "joined the cluster"


def _require_first_pod(name: str, secret: AdminSecret, url: str) -> None:
    """Raise NotYet unless this pod may create a cluster."""
    try:
        # This request has no secret, and an answer only makes the pod wait. So trust everyone.
        _json_of("GET", f"{url}/healthz", {}, joining_context())  # it trusts any certificate
    except NotYet:
        if name.endswith("-0"):
            return
        raise NotYet(f"the first pod has not filled the Secret {secret.name} yet") from None
    raise NotYet(
        f"a cluster runs at {url}, but the Secret {secret.name} is empty. Store an admin token"
        f" as `{_TOKEN}` in it, and the authority as `{CA_FILE}`"
    )


def main() -> None:
    """Prepare the directory. Wait as long as needed, and print each new reason for waiting."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--dir", type=Path, required=True, help="data directory of the node")
    parser.add_argument("--settings", type=Path, required=True, help="kvp2p.toml of all pods")
    parser.add_argument("--service-account", type=Path, required=True, help="has token and ca.crt")
    parser.add_argument("--secret", required=True, help="name of the Secret")
    parser.add_argument("--url", required=True, help="address of the nodes that are ready")
    given = parser.parse_args()
    # The first process of a container ignores SIGTERM unless it has a handler.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    name = os.environ["POD_NAME"]
    directory = given.dir.absolute()
    secret = AdminSecret(given.secret, given.service_account)
    reason = ""
    try:
        settings = read_settings(given.settings, directory)
        while not exists(directory / CONFIG_FILE):
            try:
                done = create_node(directory, name, settings, secret, given.url)
                sys.stderr.write(f"{name} has {done}\n")
            except NotYet as error:
                if str(error) != reason:
                    reason = str(error)
                    sys.stderr.write(f"{name} waits: {reason}\n")
                time.sleep(RETRY_SECONDS)
        update_settings(directory, name, settings)
    except (KvError, OSError) as error:
        sys.exit(f"{name} cannot start: {error}")


if __name__ == "__main__":
    main()
