"""Runs object stores on loopback. Meanwhile, the environment has their address and credentials.

Each has something that SeaweedFS lacks. Azurite speaks Azure's protocol. Garage stores any name, as
S3 does. MinIO starts at once, with TLS, Object Lock and credentials that have a policy.
The requests that obstore cannot send are signed here.
"""

import hmac
import json
import os
import re
import ssl
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from hashlib import md5, sha256
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch
from urllib.parse import quote, urlencode

import httpx
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvp2p.testing.ports import choose_ports
from kvp2p.testing.state_file import HOST
from scripts.programs.third_party.installing import AZURITE, S3_SERVERS, installed
from tests.programs import running_program
from tests.waiting import WAIT_S, wait_until

_KEY_ID = f"GK{os.urandom(12).hex()}"
_SECRET = os.urandom(32).hex()
_REGION = "us-east-1"
_CREDENTIALS = {"AWS_ACCESS_KEY_ID": _KEY_ID, "AWS_SECRET_ACCESS_KEY": _SECRET}
_LOCK = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    b"<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    b"</Rule></ObjectLockConfiguration>"
)


class Store(NamedTuple):
    """The URL of a bucket, and a function that stores an object of any name in it."""

    url: str
    put_foreign: Callable[[str], object]


@contextmanager
def azurite(folder: Path) -> Iterator[Store]:
    """Run Azurite with a container."""
    (port,), key = choose_ports(1), os.urandom(32)
    endpoint = f"http://{HOST}:{port}/account"
    variables = {
        "AZURITE_ACCOUNTS": f"account:{b64encode(key).decode()}",
        "AZURE_STORAGE_ACCOUNT_NAME": "account",
        "AZURE_STORAGE_ACCOUNT_KEY": b64encode(key).decode(),
        "AZURE_STORAGE_ENDPOINT": endpoint,
    }
    grant = {"sp": "cw", "ss": "b", "srt": "co", "se": "2200-01-01T00:00:00Z", "sv": "2019-12-12"}
    signed = "account\n{sp}\n{ss}\n{srt}\n\n{se}\n\n\n{sv}\n".format_map(grant)
    grant["sig"] = b64encode(hmac.digest(key, signed.encode(), "sha256")).decode()

    def put(path: str, headers: Mapping[str, str], **query: str) -> httpx.Response:
        url = f"{endpoint}/{quote(path)}?{urlencode(grant | query)}"
        return httpx.put(url, headers=headers, timeout=WAIT_S, trust_env=False).raise_for_status()

    command = [f"{installed(AZURITE)}/node_modules/.bin/azurite-blob", "--disableTelemetry"]
    command += ["--blobHost", HOST, "--blobPort", str(port), "--silent", "--inMemoryPersistence"]
    with _running(command, folder, variables, lambda: put("kvp2p", {}, restype="container")):
        yield Store(
            "az://kvp2p", lambda name: put(f"kvp2p/{name}", {"x-ms-blob-type": "BlockBlob"})
        )


@contextmanager
def garage(folder: Path) -> Iterator[Store]:
    """Run Garage with a bucket."""
    port, rpc_port = choose_ports(2)
    (folder / "garage.toml").write_text(
        f'metadata_dir = "{folder}/meta"\ndata_dir = "{folder}/data"\nreplication_factor = 1\n'
        f'rpc_bind_addr = "{HOST}:{rpc_port}"\nrpc_public_addr = "{HOST}:{rpc_port}"\n'
        f'rpc_secret = "{_SECRET}"\n'
        f'[s3_api]\ns3_region = "{_REGION}"\napi_bind_addr = "{HOST}:{port}"\n'
    )
    program = [f"{installed(S3_SERVERS)}/environment/bin/garage", "-c", f"{folder}/garage.toml"]

    def run(arguments: str) -> str:
        command = [*program, *arguments.split()]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    variables = {**_CREDENTIALS, "AWS_ENDPOINT_URL": f"http://{HOST}:{port}"}
    with _running([*program, "server"], folder, variables, lambda: run("status")):
        run(f"layout assign -z here -c 1G {run('node id -q').partition('@')[0]}")
        run("layout apply --version 1")
        run(f"key import --yes {_KEY_ID} {_SECRET}")
        run("bucket create kvp2p")
        run(f"bucket allow --read --write kvp2p --key {_KEY_ID}")
        yield Store("s3://kvp2p", lambda name: ask_s3("PUT", f"/kvp2p/{quote(name)}", b"note"))


@contextmanager
def locked_minio(folder: Path) -> Iterator[None]:
    """Run MinIO with a private authority, and the bucket `locked`, which has Object Lock."""
    (port,) = choose_ports(1)
    _write_certificates(folder)
    variables = {
        **_CREDENTIALS,
        "AWS_ENDPOINT_URL": f"https://{HOST}:{port}",
        "AWS_CA_BUNDLE": f"{folder}/authority.pem",
        "MINIO_ROOT_USER": _KEY_ID,
        "MINIO_ROOT_PASSWORD": _SECRET,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    command = [f"{installed(S3_SERVERS)}/environment/bin/minio", "server", "--quiet"]
    command += ["--address", f"{HOST}:{port}", "--certs-dir", str(folder), f"{folder}/data"]
    with _running(command, folder, variables, lambda: credentials_with(["s3:ListBucket"])):
        ask_s3("PUT", "/locked", headers={"x-amz-bucket-object-lock-enabled": "true"})
        ask_s3("PUT", "/locked?object-lock=", _LOCK)
        yield


def credentials_with(rights: Sequence[str]) -> dict[str, str]:
    """Return the variables for new credentials of MinIO that have only these rights."""
    statement = {"Effect": "Allow", "Action": rights, "Resource": ["arn:aws:s3:::*"]}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    form = urlencode({"Action": "AssumeRole", "Version": "2011-06-15", "Policy": policy})
    headers = {"content-type": "application/x-www-form-urlencoded"}
    found = dict(re.findall(r"<(\w+)>([^<]+)", ask_s3("POST", "/", form.encode(), headers, "sts")))
    return {
        "AWS_ACCESS_KEY_ID": found["AccessKeyId"],
        "AWS_SECRET_ACCESS_KEY": found["SecretAccessKey"],
        "AWS_SESSION_TOKEN": found["SessionToken"],
    }


def ask_s3(
    method: str,
    target: str,
    body: bytes = b"",
    headers: Mapping[str, str] | None = None,
    service: str = "s3",
) -> str:
    """Send a request with Signature Version 4, as the owner of the server. Return its answer."""
    endpoint = os.environ["AWS_ENDPOINT_URL"]
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    scope = f"{now[:8]}/{_REGION}/{service}/aws4_request"
    digest = sha256(body).hexdigest()
    fields = {
        "content-md5": b64encode(md5(body, usedforsecurity=False).digest()).decode(),
        "host": endpoint.partition("://")[2],
        "x-amz-content-sha256": digest,
        "x-amz-date": now,
        **(headers or {}),
    }
    path, _, query = target.partition("?")
    names = ";".join(sorted(fields))
    lines = "".join(f"{name}:{value}\n" for name, value in sorted(fields.items()))
    request = sha256(f"{method}\n{path}\n{query}\n{lines}\n{names}\n{digest}".encode()).hexdigest()
    signature = f"AWS4{_SECRET}".encode()
    for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request}"):
        signature = hmac.digest(signature, part.encode(), "sha256")
    fields["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={_KEY_ID}/{scope}, SignedHeaders={names}, "
        f"Signature={signature.hex()}"
    )
    trust = ssl.create_default_context(cafile=os.environ.get("AWS_CA_BUNDLE"))
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the certificates have few extensions
    with httpx.Client(verify=trust, timeout=WAIT_S, trust_env=False) as http:
        as_it_is = {"target": target.encode()}  # httpx would remove dot segments
        response = http.request(method, endpoint, content=body, headers=fields, extensions=as_it_is)
    return response.raise_for_status().text


@contextmanager
def _running(
    command: list[str], folder: Path, variables: dict[str, str], first_request: Callable[[], object]
) -> Iterator[None]:
    def answers() -> bool:
        assert server.poll() is None, (folder / "server.log").read_text()
        with suppress(httpx.HTTPError, subprocess.CalledProcessError):
            first_request()
            return True
        return False

    with (
        patch.dict(os.environ, variables),
        (folder / "server.log").open("wb") as log,
        running_program(command, stdout=log, stderr=log, cwd=folder) as server,
    ):
        wait_until(answers)
        yield


def _write_certificates(folder: Path) -> None:
    authority_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    authority, server = map(x509.Name.from_rfc4514_string, ("CN=authority", "CN=server"))
    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address(HOST))])
    may_sign = x509.BasicConstraints(ca=True, path_length=0)
    for file, name, own_key, extension in (
        ("authority.pem", authority, authority_key, may_sign),
        ("public.crt", server, key, address),
    ):
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(
            issuer_name=authority,
            subject_name=name,
            public_key=own_key.public_key(),
            serial_number=serial,
            not_valid_before=datetime.now(UTC) - timedelta(days=1),
            not_valid_after=datetime.now(UTC) + timedelta(days=1),
        )
        certificate = builder.add_extension(extension, critical=True).sign(authority_key, SHA256())
        (folder / file).write_bytes(certificate.public_bytes(Encoding.PEM))
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "private.key").write_bytes(secret)
