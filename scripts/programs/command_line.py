"""What the programs in `scripts/` have in common: the form of their help, and how they stop."""

import argparse
import signal


def program_parser(name: str, docstring: str | None) -> argparse.ArgumentParser:
    """Return a parser for scripts/`name`. Its help shows the docstring around the options."""
    summary, _, rest = (docstring or "").partition("\n")
    return argparse.ArgumentParser(
        prog=f"scripts/{name}",
        description=summary,
        epilog=rest,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )


def interrupt_on(*numbers: signal.Signals) -> None:
    """Let these signals work like Ctrl-C, so that the program stops its nodes."""
    # Set the handler of SIGINT too, because a shell starts background programs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in numbers:
        signal.signal(number, lambda _number, _frame: signal.raise_signal(signal.SIGINT))
