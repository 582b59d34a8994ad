"""A service account of a real kube-apiserver signs in, as the guide says."""

import json
import re
import secrets
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import httpx
import pytest

from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.testing import LocalCluster
from kvp2p.testing.ports import choose_ports
from scripts.programs.certificates import write_certificate
from scripts.programs.third_party.installing import KUBERNETES, installed
from tests.documents.pages import DOCS, code_blocks
from tests.http.api.sign_in.rig import outcome_of
from tests.programs import is_listening, running_program
from tests.system.sign_in.shell import Shell
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

GUIDE = DOCS / "guides/secure/sign-in.md"
SUBJECT = "system:serviceaccount:shop:web"


@contextmanager
def running_etcd(folder: Path) -> Iterator[str]:
    ports = choose_ports(2)
    url, peer_url = (f"http://127.0.0.1:{port}" for port in ports)
    command = [
        str(installed(KUBERNETES) / "environment/bin/etcd"),
        *(f"--data-dir={folder}/etcd", f"--listen-peer-urls={peer_url}", "--logger=zap"),
        *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--log-level=error"),
    ]
    with running_program(command, is_ready=partial(is_listening, ports[0])):
        yield url


@contextmanager
def running_api_server(
    folder: Path, etcd_url: str, port: int, *keys: str
) -> Iterator[httpx.Client]:
    """Yield a client of an admin. The server signs with the first key, and publishes all."""
    issuer = f"https://127.0.0.1:{port}"
    secret = secrets.token_hex()
    (folder / "users.csv").write_text(f"{secret},admin,admin,system:masters\n")
    for name in ("server", *keys):
        if not (file := folder / f"{name}.pem").exists():
            write_certificate(file)
    command = [
        str(installed(KUBERNETES) / "environment/bin/kube-apiserver"),
        *(f"--etcd-servers={etcd_url}", "--bind-address=127.0.0.1", f"--secure-port={port}"),
        *("--advertise-address=192.0.2.1", "--endpoint-reconciler-type=none"),
        *("--tls-cert-file=server.crt", "--tls-private-key-file=server.pem"),
        *("--token-auth-file=users.csv", "--authorization-mode=RBAC", "--watch-cache=false"),
        *(f"--service-account-issuer={issuer}", "--service-cluster-ip-range=10.0.0.0/24"),
        f"--service-account-jwks-uri={issuer}/openid/v1/jwks",
        f"--service-account-signing-key-file={keys[0]}.pem",
        *(f"--service-account-key-file={name}.crt" for name in keys),
    ]
    client = httpx.Client(
        base_url=issuer,
        headers={"Authorization": f"Bearer {secret}"},
        verify=ssl.create_default_context(cafile=folder / "server.crt"),
        timeout=WAIT_S,
        trust_env=False,
    )

    def is_ready() -> bool:
        with suppress(httpx.TransportError):
            return client.get("/readyz").is_success
        return False

    with (
        (folder / "kube-apiserver.log").open("a") as log,
        client,
        running_program(command, is_ready=is_ready, cwd=folder, stderr=log),
    ):
        yield client


def jwt_of(api: httpx.Client, account: str, audience: str) -> str:
    """Ask for a JWT as the kubelet does for a projected volume."""
    accounts = "/api/v1/namespaces/shop/serviceaccounts"
    api.post("/api/v1/namespaces", json={"metadata": {"name": "shop"}})
    api.post(accounts, json={"metadata": {"name": account}})
    answer = api.post(f"{accounts}/{account}/token", json={"spec": {"audiences": [audience]}})
    return str(answer.raise_for_status().json()["status"]["token"])


def publish_keys(api: httpx.Client, commands: str) -> None:
    """Do what `kubectl create clusterrolebinding` in the commands does, and wait for its effect."""
    options = dict(re.findall(r"--(group|clusterrole) (\S+)", commands))
    binding = {
        "metadata": {"name": "public-keys"},
        "roleRef": {"kind": "ClusterRole", "name": options["clusterrole"]},
        "subjects": [{"kind": "Group", "name": options["group"]}],
    }
    path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
    api.post(path, json=binding).raise_for_status()
    anonymous = api.build_request("GET", "/openid/v1/jwks")
    del anonymous.headers["Authorization"]
    wait_until(lambda: api.send(anonymous).is_success)


def test_pod_signs_in_before_and_after_a_rotation_of_keys(short_tmp_path: Path) -> None:
    """The rule `pods` finds the keys by discovery, and the rule `copied` has a copy."""
    folder = short_tmp_path
    with LocalCluster(members=1) as cluster, running_etcd(folder) as etcd_url:
        (port,) = choose_ports(1)
        discover, copy_keys, set_keys = (
            re.sub(r"--issuer \S+", f"--issuer https://127.0.0.1:{port}", block)
            for block in code_blocks(GUIDE, "Kubernetes")
        )
        admin = Shell(folder / "admin", cluster.environment)
        jwt_file = folder / "jwt"
        pod = Shell(
            folder / "pod",
            {
                "KVP2P_URL": cluster.urls[0],
                "KVP2P_TRUST_RULE": "pods",
                "KVP2P_JWT_FILE": str(jwt_file),
            },
        )

        def with_kubectl(api: httpx.Client, commands: str) -> str:
            keys = api.get("/openid/v1/jwks").raise_for_status().text
            return admin.run(f"kubectl() {{ echo '{keys}'; }}\n{commands}")

        def read_as_new_pod(text: str) -> str:
            jwt_file.write_text(text)
            return pod.run('HOME=$(mktemp -d "$PWD/XXXX") kvp2p get prices tea || true')

        def exchange(text: str, rule: str = "pods") -> str:
            url = f"{cluster.urls[0]}/sign-in/{rule}"
            return outcome_of(httpx.post(url, data=jwt_form(text), timeout=WAIT_S, trust_env=False))

        admin.run("kvp2p namespace create prices; kvp2p put prices tea 2.50")
        with running_api_server(folder, etcd_url, port, "old") as api:
            publish_keys(api, discover)
            with_kubectl(api, f"cp ../server.crt ca.crt\n{discover}")
            with_kubectl(api, copy_keys.replace(" pods ", " copied "))
            audience = json.loads(admin.run("kvp2p trust list --json"))["rules"][0]["audience"]
            old = jwt_of(api, "web", audience)
            assert read_as_new_pod(old).strip() == "2.50"
            assert "permission write" in pod.run("kvp2p put prices tea 0", is_refused=True)
            assert exchange(old, "copied") == SUBJECT
            assert "its claim sub is" in exchange(jwt_of(api, "other", audience))
            assert "its audience is" in exchange(jwt_of(api, "web", "staging"))
        with running_api_server(folder, etcd_url, port, "new") as api:
            new = jwt_of(api, "web", audience)
            wait_until(lambda: exchange(new) == SUBJECT)  # a member pauses between discoveries
            assert read_as_new_pod(new).strip() == "2.50"
            assert "no key with the id" in exchange(old)
            assert "no key with the id" in exchange(new, "copied")
            with_kubectl(api, set_keys.replace(" pods ", " copied "))
        assert exchange(new, "copied") == SUBJECT
        assert "no key with the id" in exchange(old, "copied")
        assert SUBJECT in admin.run("kvp2p token list --signed-in")
