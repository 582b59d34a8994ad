"""The data of the demo: the translations of the pycountry package, from its gettext catalogues."""

import struct
from collections.abc import Iterator
from pathlib import Path

import pycountry

DOMAINS = ("iso3166-1", "iso4217")


def read_catalogue(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield each text of a catalogue with its translation, without the header. The format is that
    of the GNU gettext manual, "The Format of GNU MO Files".
    """
    data = path.read_bytes()
    order = "<" if data[:4] == b"\xde\x12\x04\x95" else ">"
    count, originals, translations = struct.unpack_from(f"{order}3I", data, 8)
    for index in range(count):
        length, at = struct.unpack_from(f"{order}2I", data, originals + 8 * index)
        text = data[at : at + length].partition(b"\0")[0]
        length, at = struct.unpack_from(f"{order}2I", data, translations + 8 * index)
        if text:
            yield text.decode("utf-8"), data[at : at + length]


def read_catalogues() -> dict[str, bytes]:
    """Return all translations, with the keys domain/locale/text."""
    entries: dict[str, bytes] = {}
    root = Path(pycountry.__file__).parent / "locales"
    for domain in DOMAINS:
        for path in sorted(root.glob(f"*/LC_MESSAGES/{domain}.mo")):
            locale = path.parent.parent.name
            for text, translation in read_catalogue(path):
                entries[f"{domain}/{locale}/{text}"] = translation
    return entries
