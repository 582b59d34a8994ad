"""Feeds a target inputs that the package atheris chooses by code coverage. This program runs as a
separate process, because libFuzzer, on which atheris is built, ends the process when it is done.

The arguments are the name of the target and libFuzzer's options. The report goes to stderr. An
input that breaks the target is saved as a file.
"""

import sys
from importlib import import_module


def main() -> None:
    # Imported by name, because atheris has no types and does not exist for every Python version.
    atheris = import_module("atheris")
    with atheris.instrument_imports(include=["kvp2p"], enable_loader_override=False):
        target = import_module("tests.fuzz.targets").TARGETS[sys.argv[1]]
    atheris.Setup([sys.argv[0], *sys.argv[2:]], target.feed)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
