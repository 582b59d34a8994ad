"""The manifest for Kubernetes: its commands form a cluster, with local processes as pods.

The commands, the settings and the probes are read from the manifest. Only the paths and the names
are replaced: each pod has its own loopback address. A small server plays Kubernetes for the Secret.
"""

import base64
import json
import os
import shutil
import signal
import ssl
import subprocess
import threading
import time
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer
from typing import Any

import httpx
import pytest
import yaml

from kvp2p.cli.deploy import FOLDER
from kvp2p.cli.deploy.prepare_pod import (
    AdminSecret,
    NotYet,
    create_node,
    read_settings,
    update_settings,
)
from kvp2p.core.data.admission import decode_authority
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import NodeId
from kvp2p.net.tls.authority import issue
from kvp2p.net.tls.names import covered
from kvp2p.runtime.config import load_config
from tests.cli.deploy.rig import replaced
from tests.documents.pages import shell_environment
from tests.net.tls.connections import AUTHORITY, KEY, PRIVATE_KEY
from tests.net.tls.verifiers import credentials_in
from tests.system.cluster.rig import SECONDS_MAX
from tests.waiting import wait_until

OBJECTS = {
    (resource["kind"], resource["metadata"]["name"]): resource
    for resource in yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text())
}
POD = OBJECTS["StatefulSet", "kvp2p"]["spec"]["template"]["spec"]
(PREPARE,), (SERVE,) = POD["initContainers"], POD["containers"]
SETTINGS = OBJECTS["ConfigMap", "kvp2p"]["data"]["kvp2p.toml"]
PORTS = {port["name"]: port["containerPort"] for port in SERVE["ports"]}
ADVERTISED = "${POD_NAME}.kvp2p-nodes.${POD_NAMESPACE}.svc"
NO_CLUSTER = "https://127.0.0.1:1"


@dataclass
class Kubernetes:
    """The Secret. With `loses_answer`, a change is stored, but answered with an error."""

    service_account: Path
    data: dict[str, str] = field(default_factory=dict)
    version: int = 1
    loses_answer: bool = False

    def field_of(self, name: str) -> str:
        return base64.b64decode(self.data[name]).decode()


class Handler(BaseHTTPRequestHandler):
    kubernetes: Kubernetes

    def log_message(self, *_: object) -> None:
        """Do not print requests, as the base class would."""

    def handle_one(self) -> None:
        secret, status = self.kubernetes, 200
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        (rule,) = OBJECTS["Role", "kvp2p"]["rules"]
        if (
            self.headers["Authorization"] != "Bearer of-the-pod"
            or self.path != f"/api/v1/namespaces/shop/secrets/{rule['resourceNames'][0]}"
            or self.command.lower() not in rule["verbs"]
        ):
            status = 403
        elif self.command == "PATCH":
            patch = json.loads(body)
            status = 409
            if patch["metadata"]["resourceVersion"] == str(secret.version):
                secret.data |= patch["data"]
                secret.version += 1
                status = 504 if secret.loses_answer else 200
        document = {"metadata": {"resourceVersion": str(secret.version)}}
        answer = json.dumps(document | ({"data": secret.data} if secret.data else {})).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_GET = do_PATCH = handle_one  # noqa: N815  http.server names them


@pytest.fixture
def kubernetes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kubernetes]:
    """Serve the Secret, and set the variables of the pod kvp2p-0 in the namespace `shop`."""
    fake = Kubernetes(tmp_path / "service-account")
    fake.service_account.mkdir()
    (fake.service_account / "token").write_text("of-the-pod")
    (fake.service_account / "ca.crt").write_text(AUTHORITY.certificate)
    chain = issue(AUTHORITY, KEY, NodeId(bytes(16)), PRIVATE_KEY, ["127.0.0.1"], time.time()).chain
    (tmp_path / "server.pem").write_text(chain + PRIVATE_KEY)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    with TCPServer(("127.0.0.1", 0), type("Bound", (Handler,), {"kubernetes": fake})) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_address[1]))
        monkeypatch.setenv("POD_NAMESPACE", "shop")
        monkeypatch.setenv("POD_NAME", "kvp2p-0")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield fake
        server.shutdown()
        thread.join()


class Pod:
    """Runs the two containers of a pod, one after the other."""

    def __init__(self, folder: Path, kubernetes: Kubernetes, number: int) -> None:
        self.name = f"kvp2p-{number}"
        # Other runs of this test on the machine have other addresses, because they have other ids.
        self.address = f"127.{64 + os.getpid() // 250 % 16}.{os.getpid() % 250}.{number + 1}"
        self.folder = folder / self.name
        self.volume, self.log = self.folder / "volume", self.folder / "log"
        self.volume.mkdir(parents=True)
        self.process: subprocess.Popen[bytes] | None = None
        self._service_account = kubernetes.service_account
        changes = {"0.0.0.0": self.address, ADVERTISED: self.address, "ways = 2": "ways = 1"}
        (self.folder / "kvp2p.toml").write_text(replaced(SETTINGS, changes))

    def start(self, service: Pod) -> None:
        """Start the pod. The Service `kvp2p` leads to the pod `service`."""
        script = replaced(
            f"{' '.join(PREPARE['command'])} && exec {' '.join(SERVE['command'])}",
            {
                "/var/lib/kvp2p": str(self.volume),
                "/etc/kvp2p": str(self.folder),
                "/var/run/kubernetes": str(self._service_account),
                "https://kvp2p:": f"https://{service.address}:",
            },
        )
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                ["sh", "-c", script],
                env=shell_environment(POD_NAME=self.name),
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self) -> None:
        if self.process is not None:
            os.killpg(self.process.pid, signal.SIGTERM)
            self.process.wait(SECONDS_MAX)
            self.process = None

    def has_logged(self, text: str) -> bool:
        return text in self.log.read_text()

    def passes_probes(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, self.log.read_text()
        for name in ("startupProbe", "livenessProbe", "readinessProbe"):
            probe = SERVE[name]["httpGet"]
            url = f"{probe['scheme']}://{self.address}:{PORTS[probe['port']]}{probe['path']}"
            try:
                if not httpx.get(url, verify=False).is_success:  # noqa: S501  as the kubelet does
                    return False
            except httpx.TransportError:
                return False
        return True


@pytest.fixture
def pods(tmp_path: Path, kubernetes: Kubernetes) -> Iterator[list[Pod]]:
    count = OBJECTS["StatefulSet", "kvp2p"]["spec"]["replicas"]
    made = [Pod(tmp_path, kubernetes, number) for number in range(count)]
    yield made
    for pod in made:
        pod.stop()


@pytest.mark.exhaustive
def test_pods_form_one_cluster_even_if_the_first_loses_its_volume(
    pods: list[Pod], kubernetes: Kubernetes
) -> None:
    first, second, third = pods
    second.start(service=first)
    wait_until(lambda: second.has_logged("the first pod has not filled the Secret kvp2p-admin"))
    first.start(service=first)
    third.start(service=first)
    wait_until(lambda: all(pod.passes_probes() for pod in pods))
    trust = ssl.create_default_context(cadata=kubernetes.field_of("ca.pem"))
    headers = {"Authorization": f"Bearer {kubernetes.field_of('token')}"}
    with httpx.Client(verify=trust, headers=headers, timeout=SECONDS_MAX) as client:

        def ask(pod: Pod, path: str, method: str = "GET", **more: Any) -> httpx.Response:
            return client.request(method, f"https://{pod.address}:{PORTS['data']}{path}", **more)

        wait_until(
            lambda: all(
                ask(pod, "/admin/v1/status").json().get("spare_voters") == 1 for pod in pods
            )
        )
        wait_until(lambda: ask(third, "/v1/flags", "PUT").is_success)
        wait_until(lambda: ask(third, "/v1/flags/theme", "PUT", content="dark").is_success)

        first.stop()
        shutil.rmtree(first.volume / "node")
        secret, kubernetes.data = kubernetes.data, {}
        first.start(service=second)
        wait_until(lambda: first.has_logged("but the Secret kvp2p-admin is empty"))
        kubernetes.data = secret
        wait_until(first.passes_probes)
        assert first.has_logged("kvp2p-0 has joined the cluster")
        wait_until(lambda: ask(first, "/v1/flags/theme").text == "dark")

        third.stop()
        shutil.rmtree(kubernetes.service_account)  # a pod with a node does not ask Kubernetes
        third.start(service=third)
        wait_until(third.passes_probes)


@pytest.fixture
def settings(tmp_path: Path, kubernetes: Kubernetes) -> dict[str, object]:
    """The unchanged settings of the manifest, for the pod kvp2p-0."""
    (tmp_path / "kvp2p.toml").write_text(SETTINGS)
    return read_settings(tmp_path / "kvp2p.toml", tmp_path / "node")


def test_service_keeps_a_client_at_one_pod() -> None:
    assert OBJECTS["Service", "kvp2p"]["spec"]["sessionAffinity"] == "ClientIP"


def test_first_node_runs_only_after_its_token_is_stored(
    kubernetes: Kubernetes, settings: dict[str, object], tmp_path: Path
) -> None:
    directory, secret = tmp_path / "node", AdminSecret("kvp2p-admin", kubernetes.service_account)
    kubernetes.loses_answer = True
    with pytest.raises(NotYet, match="answered 504"):
        create_node(directory, "kvp2p-0", settings, secret, NO_CLUSTER)
    assert not directory.exists()
    assert "created a cluster" in create_node(directory, "kvp2p-0", settings, secret, NO_CLUSTER)
    assert (directory / "ca.pem").read_text() == kubernetes.field_of("ca.pem")
    config = load_config(directory / "kvp2p.toml")
    assert config.mesh_url == f"wss://kvp2p-0.kvp2p-nodes.shop.svc:{PORTS['mesh']}"
    assert {"kvp2p", "kvp2p.shop.svc"} <= set(config.names)
    authority = decode_authority(credentials_in(directory).authority)
    assert authority is not None
    ours = ("kvp2p-7.kvp2p-nodes.shop.svc", *config.certificate_names)
    assert covered((*ours, "pay.shop.svc", "kubernetes.default.svc"), authority.names) == ours


def test_first_pod_creates_no_second_cluster_while_the_first_is_down(
    kubernetes: Kubernetes, settings: dict[str, object], tmp_path: Path
) -> None:
    secret = AdminSecret("kvp2p-admin", kubernetes.service_account)
    create_node(tmp_path / "lost", "kvp2p-0", settings, secret, NO_CLUSTER)
    with pytest.raises(NotYet, match="cannot join the cluster of the Secret kvp2p-admin"):
        create_node(tmp_path / "node", "kvp2p-0", settings, secret, NO_CLUSTER)
    with pytest.raises(NotYet, match=r"no access to the Secret other: .* answered 403"):
        AdminSecret("other", kubernetes.service_account).read()
    assert (kubernetes.version, (tmp_path / "node").exists()) == (2, False)


def test_new_settings_replace_all_but_those_that_the_node_wrote(tmp_path: Path) -> None:
    file = tmp_path / "kvp2p.toml"
    file.write_text('gateways = 4\nmaster_key = "environment:KEY"\njoin = ["wss://a:1"]\n')
    update_settings(tmp_path, "kvp2p-1", {"audit.keys": "all"})
    assert tomllib.loads(file.read_text()) == {
        "master_key": "environment:KEY",
        "join": ["wss://a:1"],
        "audit": {"keys": "all"},
    }


def test_invalid_setting_is_reported_before_anything_is_created(
    kubernetes: Kubernetes, tmp_path: Path
) -> None:
    (tmp_path / "kvp2p.toml").write_text("gateway = 2")
    with pytest.raises(ConfigError, match="unknown setting 'gateway'; did you mean 'gateways'"):
        read_settings(tmp_path / "kvp2p.toml", tmp_path / "node")


def test_mounts_and_user_of_the_pod_fit_its_commands_and_the_image() -> None:
    volumes = {volume["name"] for volume in POD["volumes"]} | {"data"}
    for container in (PREPARE, SERVE):
        assert {mount["name"] for mount in container["volumeMounts"]} <= volumes
        mounts = tuple(mount["mountPath"] for mount in container["volumeMounts"])
        paths = [
            argument.partition("=")[2] for argument in container["command"] if "=/" in argument
        ]
        assert paths
        assert all(path.startswith(mounts) for path in paths)
    user = "USER {runAsUser}:{runAsGroup}\n".format(**POD["securityContext"])
    assert user in (FOLDER / "Containerfile").read_text()
