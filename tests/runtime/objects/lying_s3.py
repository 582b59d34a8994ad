"""An S3 server in memory that can answer with 200 although it has not done the work."""

import re
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

ERROR = b"<Error><Code>ServiceUnavailable</Code><Message>Try again.</Message></Error>"
_FOUND = {"ETag": '"1"', "Last-Modified": "Sat, 09 Jan 2027 00:00:00 GMT"}
_PAGE_NAMES = 1_000


class LyingS3(ThreadingHTTPServer):
    """Has one bucket. `lies` says how many further requests of each kind get 200 and an error.

    The kinds are put, copy, delete, list and "next page". The lie "pending" leaves the new object
    of a copy empty, as Azure does.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, bytes] = {}
        self.lies: Counter[str] = Counter()

    def takes_lie(self, kind: str) -> bool:
        is_lie = self.lies[kind] > 0
        self.lies[kind] -= is_lie
        return is_lie


@contextmanager
def lying_s3() -> Iterator[LyingS3]:
    """Run a server, and name it in the environment."""
    with LyingS3() as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        patch.setenv("AWS_ACCESS_KEY_ID", "id")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def _name_in(path: str) -> str:
    return unquote(urlsplit(path).path).lstrip("/").partition("/")[2]


class _Handler(BaseHTTPRequestHandler):
    server: LyingS3

    def do_PUT(self) -> None:
        content, objects, name = self._body(), self.server.objects, _name_in(self.path)
        source = self.headers["x-amz-copy-source"]
        if self.server.takes_lie("copy" if source else "put"):
            self._answer(200, ERROR)
            return
        if source:
            content = b"" if self.server.takes_lie("pending") else objects[_name_in(source)]
        objects[name] = content
        self._answer(200, b"<CopyObjectResult/>" if source else b"", _FOUND)

    def do_POST(self) -> None:
        names = re.findall("<Key>(.*?)</Key>", self._body().decode())
        if self.server.takes_lie("delete"):
            self._answer(200, ERROR)
            return
        for name in names:
            self.server.objects.pop(name, None)
        deleted = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in names)
        self._answer(200, f"<DeleteResult>{deleted}</DeleteResult>".encode())

    def do_GET(self) -> None:
        query = {name: value for name, (value,) in parse_qs(urlsplit(self.path).query).items()}
        if "list-type" in query:
            start = int(query.get("continuation-token", 0))
            is_lie = self.server.takes_lie("next page" if start else "list")
            self._answer(200, ERROR if is_lie else self._page(query.get("prefix", ""), start))
        elif (content := self.server.objects.get(_name_in(self.path))) is None:
            self._answer(404, b"")
        else:
            self._answer(200, content, _FOUND)

    def do_HEAD(self) -> None:
        self.do_GET()

    def _page(self, prefix: str, start: int) -> bytes:
        objects = self.server.objects.copy()
        pattern = re.compile(re.escape(prefix) + "[^/]*/?")
        names = sorted({found[0] for name in objects if (found := pattern.match(name))})
        end = start + _PAGE_NAMES
        entries = [
            f"<Contents><Key>{name}</Key><Size>{len(objects[name])}</Size>"
            "<LastModified>2027-01-09T00:00:00Z</LastModified></Contents>"
            if name in objects
            else f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"
            for name in sorted(names[start:end], key=objects.__contains__)
        ]
        if end < len(names):
            entries.append(f"<NextContinuationToken>{end}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"] or 0))

    def _answer(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {**(headers or {}), "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
