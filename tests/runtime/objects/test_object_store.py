"""Buckets through obstore: a directory, and the errors of an S3 server."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from kvp2p.core.data.row import ChunkList, ValueObject, chunk_id, decode_object, encode_object
from kvp2p.core.errors import ArchiveError, BucketError, BucketRefused, ObjectDamaged, ObjectTooNew
from kvp2p.core.ids import FIRST_EPOCH
from kvp2p.core.limits import ARCHIVE_PROBLEM_CHARS_MAX
from kvp2p.runtime.objects import object_store as bucket_module
from kvp2p.runtime.objects.bucket_urls import checked_url, directory_of
from kvp2p.runtime.objects.bucket_values import cipher_of_object
from kvp2p.runtime.objects.object_store import ObjectStoreBucket, seal, unseal
from kvp2p.testing.ports import choose_ports

KEY = bytes(32)


def test_directory_stores_lists_and_deletes_objects(tmp_path: Path) -> None:
    bucket = ObjectStoreBucket(f"{(tmp_path / 'my kv').as_uri()}/")
    with pytest.raises(BucketRefused, match=r"is missing or cannot be reached. All members need"):
        bucket.put("a/b", b"")
    (tmp_path / "my kv").mkdir()
    for name in ("a/b", "a/c/d"):
        bucket.put(name, b"abc")
    assert bucket.list("a/") == (["a/c/"], {"a/b": 3})
    assert (bucket.get("a/b", 3), bucket.get("a/x", 3)) == (b"abc", None)
    bucket.delete(["a/c/x", "a/c/d"])
    assert bucket.list("a/") == ([], {"a/b": 3})
    assert bucket.list("a/c/") == ([], {})


@pytest.mark.parametrize(
    "url",
    [
        "bucket/kv",
        "file://kv",
        "file:///",
        "http://host/kv",
        "s3://user:password@bucket",
        "s3://b/../x",
        *(
            f"file:///a/{part}/b"
            for part in ("%2e%2e", ".%2E", "c%2f..", "%2f", "%00", "%0a", "%ff")
        ),
    ],
)
def test_invalid_url_is_refused_without_being_shown(url: str) -> None:
    with pytest.raises(ArchiveError, match="use s3://BUCKET/PREFIX") as raised:
        checked_url(url)
    assert "password" not in str(raised.value)


def test_directory_has_one_url_and_is_decoded_once() -> None:
    for url in ("file:///a/my kv", "file:///a%2Fmy%20%6bv/"):
        assert checked_url(url) == "file:///a/my%20kv"
    twice = checked_url(checked_url("file:///a/%252e%252e"))
    assert directory_of(twice) == Path("/a/%2e%2e")


def test_directory_is_listed_whatever_else_is_in_it(tmp_path: Path) -> None:
    for name in ("own", "own#1", "Icon\r", "Latin-1 \udce9"):
        (tmp_path / name).touch()
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "broken").symlink_to("nowhere")
    assert ObjectStoreBucket(tmp_path.as_uri()).list("") == ([], {"own": 0})


def test_object_is_compressed_and_can_be_read_only_with_its_key_and_name() -> None:
    sealed = seal(KEY, "name", bytes(100_000))
    assert len(sealed) < 1_000
    assert sealed != seal(KEY, "name", bytes(100_000))
    assert unseal(KEY, "name", sealed, bytes) == bytes(100_000)
    for key, name in ((b"1" * 32, "name"), (KEY, "other")):
        with pytest.raises(ObjectDamaged, match="was changed"):
            unseal(key, name, sealed, bytes)


def test_object_of_a_newer_cluster_version_is_told_from_a_damaged_one() -> None:
    with pytest.raises(ObjectTooNew, match=r"object name has cluster version 99, .* Upgrade"):
        unseal(KEY, "name", seal(KEY, "name", b"content", 99), bytes)
    sealed = seal(KEY, "name", b"content")
    with pytest.raises(ObjectDamaged, match="was changed"):
        unseal(KEY, "name", sealed[:2] + bytes([99]) + sealed[3:], bytes)
    with pytest.raises(ObjectDamaged, match="not written by a release"):
        unseal(KEY, "name", b"\x02" + sealed[3:], bytes)


def test_value_in_an_unknown_format_has_a_valid_row_and_is_not_decrypted() -> None:
    chunks = ChunkList(3, 3, (chunk_id(b"tea"),))
    stored = ValueObject(chunks, FIRST_EPOCH, bytes(16), KEY, format=99)
    assert decode_object(encode_object(stored)) == stored
    with pytest.raises(BucketRefused, match=r"has format 99, .* only 1\. Upgrade"):
        cipher_of_object(stored)


class Failing(BaseHTTPRequestHandler):
    """Answers with the status and the code that name the bucket, such as `403-AccessDenied`."""

    released = threading.Event()
    message = ""

    def do_PUT(self) -> None:
        status, code = self.path.partition("?")[0].split("/")[1].split("-")
        self.rfile.read(int(self.headers["Content-Length"]))
        if code == "hangs":
            self.released.wait()
            return
        body = f"<Error><Code>{code}</Code><Message>{self.message}</Message></Error>".encode()
        self.send_response(int(status))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_PUT()

    def do_DELETE(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def failing_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Failing) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        Failing.released.clear()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield
        Failing.released.set()
        server.shutdown()


@pytest.mark.usefixtures("failing_server")
@pytest.mark.parametrize(
    ("name", "advice", "may_pass"),
    [
        ("403-SignatureDoesNotMatch", "Check the credentials in the environment", False),
        ("404-NoSuchBucket", "Create the bucket", False),
        ("400-AuthorizationHeaderMalformed", "Set AWS_REGION", False),
        ("301-PermanentRedirect", "Set AWS_REGION", False),
        ("403-QuotaExceeded", "Make room in the bucket", False),
        ("403-RequestTimeTooSkewed", "Correct the clock", False),
        ("500-InternalError", r"500 Internal Server Error \(InternalError\). The object", True),
        ("503-SlowDown", "is overloaded", True),
    ],
)
def test_error_of_the_server_names_the_next_step(name: str, advice: str, may_pass: bool) -> None:
    with pytest.raises(BucketError, match=f"cannot write to s3://{name}: .*{advice}") as raised:
        ObjectStoreBucket(f"s3://{name}").put("name", b"content")
    assert raised.value.retryable == may_pass
    assert "\n" not in str(raised.value)


@pytest.mark.usefixtures("failing_server")
@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("Object Lock needs Content-MD5", 'needs Content-MD5". Set AWS_CHECKSUM_ALGORITHM=SHA256'),
        (
            "Use &apos;KMS&apos;\n\x1b {now}.",
            "Use 'KMS'  {now}\". Check the settings of the bucket",
        ),
        ("x" * 999, 'x". Check the settings of the bucket'),
    ],
    ids=["lock", "escapes", "long"],
)
def test_refusal_has_the_words_of_the_server(
    message: str, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Failing, "message", message)
    with pytest.raises(BucketError) as raised:
        ObjectStoreBucket("s3://400-InvalidRequest").put("name", b"content")
    assert shown in str(raised.value)[:ARCHIVE_PROBLEM_CHARS_MAX]


@pytest.mark.usefixtures("failing_server")
@pytest.mark.parametrize(
    "name", ["501-NotImplemented", "405-MethodNotAllowed", "400-InvalidArgument", "404-NotFound"]
)
def test_server_without_bulk_delete_works_with_the_setting_that_its_error_names(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(BucketRefused, match="set AWS_DISABLE_BULK_DELETE=true"):
        ObjectStoreBucket(f"s3://{name}").delete(["a", "b"])
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    ObjectStoreBucket(f"s3://{name}").delete(["a", "b"])


@pytest.mark.slow
@pytest.mark.usefixtures("failing_server")
def test_put_that_hangs_ends_at_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_module, "REQUEST_SECONDS", 1)
    with pytest.raises(BucketError, match=r"the request has timed out. Check the network"):
        ObjectStoreBucket("s3://0-hangs").put("name", b"content")


@pytest.mark.usefixtures("failing_server")
@pytest.mark.parametrize("is_valid", [True, False])
def test_wrong_endpoint_is_an_error_that_names_its_variable(
    is_valid: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint = f"http://127.0.0.1:{choose_ports(1)[0]}" if is_valid else "no address"
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    with pytest.raises(BucketError, match="AWS_ENDPOINT_URL"):
        ObjectStoreBucket("s3://bucket").put("name", b"content")


@pytest.mark.usefixtures("failing_server")
@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("AWS_ENDPOINT_URL", "127.0.0.1:1", "to a URL such as https://HOST:PORT"),
        ("AWS_CA_BUNDLE", "/missing", "AWS_CA_BUNDLE, /missing, cannot be read"),
        ("AWS_CA_BUNDLE", "/dev/null", "has no certificate. Set it to a PEM file"),
        ("AWS_ACCESS_KEY_ID", "id\r", "Remove the line breaks from the credentials"),
    ],
)
def test_malformed_variable_is_an_error_with_the_next_step(
    variable: str, value: str, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, value)
    with pytest.raises(BucketError, match=advice):
        ObjectStoreBucket("s3://bucket").put("name", b"content")


# The second request begins while an import of obstore is half done, if the first one imports it.
TWO_FIRST_REQUESTS = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
from kvp2p.runtime.objects.object_store import ObjectStoreBucket

def on_event(event, arguments):
    if event == "import" and arguments[0] == "obstore.store" and not requests:
        requests.append(None)
        requests[0] = threads.submit(bucket.list, "")
        time.sleep(0.2)

bucket, threads, requests = ObjectStoreBucket(sys.argv[1]), ThreadPoolExecutor(), []
sys.addaudithook(on_event)
bucket.list("")
assert not requests, f"a request imports obstore: {requests[0].exception()!r}"
"""


@pytest.mark.long
def test_request_imports_nothing_that_another_thread_could_find_half_done(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", TWO_FIRST_REQUESTS, tmp_path.as_uri()], check=True)
