"""Prepares the documents for the generator, so that they can stay plain Markdown.

Decides: the navigation, from the headings and lists of the index. And the target of a link that
leaves kvp2p/docs: the linked file becomes a page below `source/`, so the site needs no other host.
Keeps true: each page is in the navigation, and each linked file exists. The generator checks the
anchors.
In and out: a checkout in; the navigation, and a folder of pages and images, out.
"""

import os
import re
import shutil
from pathlib import Path
from typing import Final

from scripts.programs.failures import CannotError

# Each entry maps a title to the path of a page, or to the entries of a section.
type Navigation = list[dict[str, str | Navigation]]

DOCS: Final = Path("kvp2p/docs")
INDEX: Final = "README.md"
_IMAGES: Final = (".png", ".svg")
_LINKED_PATH: Final = re.compile(r"(?<=\]\()[\w./-]+(?=[)#])")
_NOT_SEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n\n"


def read_navigation(root: Path) -> Navigation:
    """Return the navigation. Raises CannotError if it lacks a page."""
    docs = root / DOCS
    open_sections: list[Navigation] = [[{"Overview": INDEX}]]  # the outermost is first
    unlisted = {str(page.relative_to(docs)) for page in docs.rglob("*.md")} - {INDEX}
    for line in (docs / INDEX).read_text(encoding="utf-8").splitlines():
        if heading := re.fullmatch(r"#(?P<depth>#+) (?P<title>.+)", line):
            del open_sections[len(heading["depth"]) :]
            section: Navigation = []
            open_sections[-1].append({heading["title"]: section})
            open_sections.append(section)
        elif entry := re.match(r"\* \[(?P<title>.+?)\]\((?P<page>.+?)\)", line):
            open_sections[-1].append({entry["title"]: entry["page"]})
            unlisted.discard(entry["page"])
    if unlisted:
        names = ", ".join(sorted(unlisted))
        raise CannotError(f"the navigation lacks {names}; list each page in {DOCS / INDEX}")
    return open_sections[0]


def copy_pages(root: Path, folder: Path) -> None:
    """Copy the index, and all files that links lead to. Raises CannotError for a dead link."""
    waiting = [DOCS / INDEX]
    while waiting:
        file = waiting.pop()
        copy = folder / _place_in_site(file)
        if copy.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix in _IMAGES:
            shutil.copy(root / file, copy)
            continue
        text = (root / file).read_text(encoding="utf-8")
        if file.suffix == ".md":
            text, linked = _redirect_links(root, file, text)
            waiting += linked
        else:
            text = f"# `{file.name}`\n\n`{file}`\n\n`````{file.suffix[1:]}\n{text}\n`````\n"
        is_for_users = file.suffix == ".md" and file.stem != "DESIGN"
        copy.write_text(text if is_for_users else _NOT_SEARCHED + text, encoding="utf-8")


def _place_in_site(file: Path) -> Path:
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    return Path("source", file if file.suffix in (".md", *_IMAGES) else f"{file}.md")


def _redirect_links(root: Path, page: Path, text: str) -> tuple[str, list[Path]]:
    """Return the text with links that work in the site, and the linked files."""
    linked: list[Path] = []

    def redirect(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(page.parent / link[0]))
        if root not in (root / target).resolve().parents or not (root / target).is_file():
            raise CannotError(f"{page} links to {link[0]}, which is not a file of the checkout")
        linked.append(target)
        return os.path.relpath(_place_in_site(target), _place_in_site(page).parent)

    return _LINKED_PATH.sub(redirect, text), linked
