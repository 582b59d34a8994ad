"""Forms with a value, as httpx encodes them, in pieces of any size."""

import time

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.http.cloudflare.errors import CloudflareError
from kvp2p.http.cloudflare.form import form_of

TYPE = "multipart/form-data; boundary=B"
_CONTENTS = st.lists(st.sampled_from([b"\r", b"\n", b"-", b"B", b"x", b"\r\n--Bx", b"\r\n--"])).map(
    b"".join
)


def read(body: bytes, piece_bytes: int, content_type: str = TYPE) -> tuple[bytes, bytes | None]:
    form = form_of(content_type.encode())
    assert form is not None
    parts = [form.feed(body[at : at + piece_bytes]) for at in range(0, len(body), piece_bytes)]
    return b"".join(parts), form.finish()


def field(disposition: bytes, content: bytes = b"v") -> bytes:
    return b"--B\r\nContent-Disposition: form-data; %b\r\n\r\n%b\r\n" % (disposition, content)


@given(st.permutations(["value", "metadata", "other"]), _CONTENTS, st.integers(1, 300))
def test_value_is_read_unchanged(names: list[str], value: bytes, piece_bytes: int) -> None:
    value = value.replace(b"--B\r", b"").replace(b"--B-", b"--Bx") + b"x"
    value = value.replace(b"--B", b"--Bx")  # a delimiter must not be in the content
    files = {name: ("f", value if name == "value" else name.encode()) for name in names}
    body = httpx.Request("PUT", "http://kv", headers={"Content-Type": TYPE}, files=files).read()
    assert read(body, piece_bytes) == (value, b"metadata")


@pytest.mark.parametrize(
    "disposition", [b"\tname=value", b'filename="a; name=b"; name="value"', b'NAME="value"; x=y']
)
def test_name_is_found_among_other_parameters(disposition: bytes) -> None:
    body = b"preamble\r\n" + field(disposition) + b"--B--\r\nepilogue"
    assert read(body, 1_000, 'Multipart/Form-Data; charset=utf-8; Boundary="B"') == (b"v", None)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (field(b"name=value"), "not valid"),
        (field(b"name=value; x=" + b"x" * 9_000) + b"--B--", "not valid"),
        (field(b"name=value", b"ab\r\n--B--cd") + b"--B--", "not valid"),
        (field(b"filename=value") + b"--B--", "Missing value"),
        (field(b"name=value") * 2 + b"--B--", "two value fields"),
        (field(b"name=other") * 101 + b"--B--", "more than 100 fields"),
        (field(b"name=value\nX: y") + b"--B--", "not valid"),
    ],
    ids=range(7),
)
def test_invalid_form_is_rejected(body: bytes, text: str) -> None:
    with pytest.raises(CloudflareError, match=text):
        read(body, 100)


def test_hostile_headers_of_fields_take_little_time() -> None:
    hostile = field(b" content-disposition:" * 190 + b";" * 4_000)
    began = time.process_time()
    assert read(hostile * 90 + field(b"name=value") + b"--B--", 65_536) == (b"v", None)
    assert time.process_time() - began < 0.5


@pytest.mark.parametrize("piece_bytes", [1, 2, 3, 7, 1_000])
def test_value_that_contains_the_last_delimiter_is_not_cut_short(piece_bytes: int) -> None:
    with pytest.raises(CloudflareError, match="not valid"):
        read(field(b"name=value", b"ab\r\n--B--cd") + b"--B--", piece_bytes)


@pytest.mark.parametrize("parameter", ["", "; boundary=", "; boundary=" + "B" * 257], ids=len)
def test_form_without_a_valid_boundary_is_rejected(parameter: str) -> None:
    with pytest.raises(CloudflareError, match="not valid"):
        read(field(b"name=value") + b"--B--", 100, "multipart/form-data" + parameter)


def test_invalid_form_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(CloudflareError, match="not valid"):
        read(b"--other\r\n", 100)
    assert not caplog.records
