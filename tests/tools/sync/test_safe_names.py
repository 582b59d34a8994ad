"""A writer of keys can name neither a file outside the directory, nor a dangerous variable."""

import pytest

from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.safe_names import require_paths, require_variables


@pytest.mark.parametrize(
    "name",
    [
        *("../x", "/x", "d/../../x", "d//x", "d/", "./x", "", "x\0", "x\n", "ä" * 128),
        *(
            ".kvp2p",
            ".kvp2p/current",
            "..data",
            "..data_tmp",
            "..kvp2p-1/a",
            "d/.git/config",
            "a/b",
            "a/b/c",
        ),
    ],
)
def test_unsafe_path_refuses_the_state(name: str) -> None:
    safe = {"a", "a.b", "..x", ".well-known/x y", "x" * 255}
    require_paths(safe)
    with pytest.raises(StateRefused):
        require_paths({*safe, name})


@pytest.mark.parametrize(
    "name",
    [
        *("LD_PRELOAD", "PATH", "BASH_ENV", "NODE_OPTIONS", "MAKEFLAGS", "CC", "https_proxy"),
        *("A=B", "1A", "", "A\n"),
    ],
)
def test_unsafe_variable_refuses_the_state(name: str) -> None:
    safe = {"PORT", "NODE_ENV", "DATA_PATH", "LDAP_URL"}
    require_variables(safe, ())
    with pytest.raises(StateRefused):
        require_variables({*safe, name}, ())


def test_only_its_exact_name_allows_an_unsafe_variable() -> None:
    require_variables({"PATH", "APP_PORT"}, ["PATH", "APP_*"])
    with pytest.raises(StateRefused, match="PORT matches no --allow"):
        require_variables({"PORT"}, ["APP_*"])
    for pattern in ("NODE_*", "*", "NODE_OPTION?"):
        with pytest.raises(StateRefused, match="without a pattern"):
            require_variables({"NODE_OPTIONS"}, [pattern])
