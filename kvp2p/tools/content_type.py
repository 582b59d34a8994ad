"""Guesses the content type of a file, for `put --file` and for the files of a directory."""

import codecs
import mimetypes
from pathlib import Path
from typing import IO, Final

_CHARSET_SAMPLE_BYTES: Final = 1 << 20  # guess: another charset shows early in a text


def guessed_type(file: Path, source: IO[bytes], *, is_compressed: bool) -> str | None:
    """Return the type for the name of a file. Without a charset, browsers read text as Latin-1."""
    media_type, compression = mimetypes.guess_type(file)
    # A browser can use a.js.gz as a script only if the value has a Content-Encoding.
    if media_type is None or (compression and not is_compressed):
        return None
    is_text = media_type.startswith("text/") or media_type.endswith("/javascript")
    if is_text and (is_compressed or _begins_as_utf8(source)):
        return f"{media_type}; charset=utf-8"
    return media_type  # a wrong charset would override the one that the file declares


def _begins_as_utf8(source: IO[bytes]) -> bool:
    try:
        start = source.read(_CHARSET_SAMPLE_BYTES)
        codecs.utf_8_decode(start, "strict", len(start) < _CHARSET_SAMPLE_BYTES)
    except UnicodeDecodeError, OSError:  # the upload reports an error of the disk
        return False
    finally:
        source.seek(0)
    return True
