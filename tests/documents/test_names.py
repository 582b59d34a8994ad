"""Each command, option, setting, header and variable that a text names still exists.

`test_code_blocks.py` parses whole examples. These tests read the names within sentences, of the
documents and of the messages in the package.
"""

import re
from collections.abc import Iterator
from functools import cache
from typing import Final

import click
import pytest

from tests.cli.command_tree import all_commands
from tests.documents.pages import DOCS, ROOT
from tests.project_files import project_files

# The changelog and the advisories also name what earlier releases had.
PAGES: Final = ["README.md", *sorted(str(page.relative_to(ROOT)) for page in DOCS.rglob("*.md"))]
PROGRAMS: Final = ("kvp2p/", "scripts/", "tests/simulator/command/", "tests/chaos/main.py")
OPTION: Final = re.compile(r"(?<!\S)--?[a-z][a-z-]*")
# A setting, a field, a metric, a variable or a header.
NAME: Final = re.compile(r"[a-z]+(_[a-z0-9]+)+|KVP2P_[A-Z_]+|KV(-[A-Z][a-z]+)+")

NOT_OURS: Final = {
    *("--env-file", "--pid"),  # Docker
    *("--experimental", "--remote"),  # workerd and wrangler
    *("error_page", "proxy_next_upstream", "proxy_pass"),  # nginx
    *("api_email", "api_key", "bulk_delete", "bulk_update"),  # Cloudflare's SDK
    *("enterprise_id", "id_tokens", "invalid_client", "ref_type"),  # identity providers
    *("--service-account-issuer", "--service-account-jwks-uri"),  # kube-apiserver
    "get_value",  # the client that openapi-generator makes
    "idle_timeout",  # an example of a typing error
    "kvp2p cannot read the name",  # a message
}


@cache
def options_by_command() -> dict[tuple[str, ...], set[str]]:
    """Return the options of each command and group. Those of the program are valid for all."""
    own = {
        words: {name for option in command.params for name in option.opts + option.secondary_opts}
        for words, command in all_commands()
    }
    return {words: options | own[()] | {"--help"} for words, options in own.items()}


@cache
def groups() -> set[tuple[str, ...]]:
    return {words for words, command in all_commands() if isinstance(command, click.Group)}


@cache
def sources() -> dict[str, str]:
    """Return the text of each file of the programs, except their documents."""
    return {
        path: (ROOT / path).read_text(encoding="utf-8", errors="replace")
        for path in project_files()
        if path.startswith(PROGRAMS) and not path.endswith((".md", ".png", ".mp4"))
    }


@cache
def words_of_the_code() -> set[str]:
    """Return all words of the sources, and the options of the scripts."""
    word = re.compile(r'KV-[\w-]+|\w+|(?<=")--[a-z-]+(?=")')
    return {found for text in sources().values() for found in word.findall(text)}


def quoted_in(text: str) -> list[str]:
    """Return all that stands between backticks, outside of code blocks."""
    prose = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    return [" ".join(quoted.split()) for quoted in re.findall(r"`([^`]+)`", prose)]


def faults_of_command(line: str) -> Iterator[str]:
    """Yield what is unknown in a line that begins with a command, with or without `kvp2p`."""
    line = re.split(r" (?:\||--|&&) |['\"]", line.removeprefix("kvp2p "))[0]
    words: tuple[str, ...] = ()
    for word in line.split():
        if words not in groups() or not re.fullmatch(r"[a-z][a-z-]*", word):
            break
        words = (*words, word)
        if words not in options_by_command():
            yield f"there is no command `kvp2p {' '.join(words)}`"
            return
    if words not in groups():
        for option in OPTION.findall(line):
            if option not in options_by_command()[words]:
                yield f"`kvp2p {' '.join(words)}` has no option {option}"


def faults_of_page(text: str) -> Iterator[str]:
    known = words_of_the_code().union(*options_by_command().values())
    for quoted in quoted_in(text):
        first = re.split(r"[ =:]", quoted)[0]
        if quoted in NOT_OURS or first in NOT_OURS:
            continue
        if quoted.startswith("kvp2p ") or (first,) in options_by_command():
            yield from faults_of_command(quoted)
        elif (OPTION.fullmatch(first) or NAME.fullmatch(first)) and first not in known:
            yield f"the code has no {first}"


@pytest.mark.long
@pytest.mark.parametrize("page", PAGES)
def test_page_names_only_what_exists(page: str) -> None:
    assert list(faults_of_page((ROOT / page).read_text(encoding="utf-8"))) == []


def test_messages_and_comments_name_only_commands_that_exist() -> None:
    named = [
        (path, line)
        for path, text in sources().items()
        for line in re.findall(r"`(kvp2p [^`\n]+)`", text)
    ]
    assert len(named) > 200
    assert [(path, fault) for path, line in named for fault in faults_of_command(line)] == []


@pytest.mark.parametrize(
    ("sentence", "fault"),
    [
        ("Pass `-n`.", "the code has no -n"),
        ("Run `kvp2p edge\nfly`.", "there is no command `kvp2p edge fly`"),
        ("Run `get KEY --replace`.", "`kvp2p get` has no option --replace"),
        ("Set `values_per_day = 1`.", "the code has no values_per_day"),
        ("Send `KV-Colour: red`.", "the code has no KV-Colour"),
    ],
)
def test_unknown_name_is_found(sentence: str, fault: str) -> None:
    assert list(faults_of_page(sentence)) == [fault]
