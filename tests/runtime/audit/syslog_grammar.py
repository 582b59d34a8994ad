"""A strict parser for syslog messages, written from the grammar of RFC 5424, section 6.

It accepts only messages without structured data, because the audit log sends no other ones.
"""

import re
from datetime import datetime
from typing import NamedTuple

_PRINTABLE = "[\x21-\x7e]"
_MESSAGE = re.compile(
    r"<(?P<priority>0|[1-9][0-9]{0,2})>(?P<version>[1-9][0-9]{0,2})"
    # TIMESTAMP: upper-case T and Z, at most six digits of a second, and no leap second
    r" (?P<time>-|[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-5][0-9](?:\.[0-9]{1,6})?"
    r"(?:Z|[+-][0-9]{2}:[0-9]{2}))"
    rf" (?P<host>{_PRINTABLE}{{1,255}}) (?P<application>{_PRINTABLE}{{1,48}})"
    rf" (?P<process>{_PRINTABLE}{{1,128}}) (?P<message_id>{_PRINTABLE}{{1,32}})"
    r" -(?: (?P<text>.*))?",
    re.DOTALL,
)


class SyslogMessage(NamedTuple):
    """The fields of a message."""

    facility: int
    severity: int
    time: datetime
    host: str
    application: str
    process: str
    message_id: str
    text: str


def parse(message: bytes) -> SyslogMessage:
    """Return the fields of a message. Raises AssertionError if the grammar does not allow it."""
    found = _MESSAGE.fullmatch(message.decode("ascii"))
    assert found, message
    priority = int(found["priority"])
    assert priority <= 191, "the greatest facility is 23"
    assert found["version"] == "1"
    return SyslogMessage(
        priority // 8,
        priority % 8,
        datetime.fromisoformat(found["time"]),
        found["host"],
        found["application"],
        found["process"],
        found["message_id"],
        found["text"],
    )
