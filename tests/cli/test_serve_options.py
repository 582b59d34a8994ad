"""`kvp2p worker serve` refuses wrong options before it creates anything."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kvp2p.tools.failures import USAGE
from tests.cli.conftest import Result


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--bind KV=app", "would change the release"),
        ("--reports app", "would change the release"),
        ("--name till-1", "only for --reports"),
        ("--bind KV=data --linearizable OTHER", "unknown KV binding OTHER"),
        ("--listen 8080", "invalid --listen"),
        ("--listen 127.0.0.1:65536", "invalid --listen"),
        ("--allow-network 10.0.0.1/8", "invalid --allow-network"),
        ("--secret API_KEY=hush", "takes only the name"),
        ("--secret KVP2P_TEST_UNSET", "which is not set"),
    ],
)
def test_wrong_option_is_refused(
    kvp2p: Callable[..., Result], tmp_path: Path, options: str, error: str
) -> None:
    state, workerd = tmp_path / "state", tmp_path / "no-workerd"
    paths = ("--state-dir", str(state), "--workerd", str(workerd))
    result = kvp2p("worker", "serve", "app", *paths, *options.split())
    assert (result.status, error in result.err) == (USAGE, True), result.err
    assert "hush" not in result.err
    assert not state.exists()
