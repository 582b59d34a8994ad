"""The files of the project, and their syntax trees."""

import ast
import gc
import re
import subprocess
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


@cache
def parsed(text: str) -> ast.Module:
    """Return the syntax tree of a file. It is cached, because parsing takes most of the time."""
    tree = ast.parse(text)
    gc.freeze()  # the garbage collector need not visit the trees, because all of them are kept
    return tree


@cache
def project_files() -> list[str]:
    """Return the paths of all files that git tracks or would add. Without git, return all files."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    try:
        names = subprocess.run(
            listing, cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout.split("\0")
    except OSError, subprocess.CalledProcessError:
        hidden = re.compile(r"(^|/)(\.(git|venv|clients|\w+_cache|hypothesis)|__pycache__)(/|$)")
        names = [
            name
            for file in ROOT.rglob("*")
            if not hidden.search(name := file.relative_to(ROOT).as_posix())
        ]
    return sorted(name for name in names if name and (ROOT / name).is_file())
