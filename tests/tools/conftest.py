"""Many tests of the tools run their commands against the fake node of tests/cli."""

from tests.cli.conftest import kvp2p, node, run_command

__all__ = ["kvp2p", "node", "run_command"]
