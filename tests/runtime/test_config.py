"""Configuration files: defaults, errors, and the printed effective configuration."""

from dataclasses import FrozenInstanceError, replace
from pathlib import Path

import pytest

from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX
from kvp2p.runtime.config import (
    HttpSettings,
    NodeConfig,
    StoreSettings,
    dump,
    edit_settings,
    load_config,
)


def write(directory: Path, text: str) -> Path:
    path = directory / "kvp2p.toml"
    path.write_text(text, encoding="utf-8")
    return path


def refusal(directory: Path, text: str, **overrides: object) -> str:
    path = write(directory, text)
    with pytest.raises(ConfigError) as caught:
        load_config(path, overrides)
    message = str(caught.value)
    assert message.startswith(str(path)), message
    return message.removeprefix(str(path))


def test_empty_file_gives_the_defaults(tmp_path: Path) -> None:
    assert load_config(write(tmp_path, "")) == NodeConfig(directory=tmp_path)


def test_flags_override_the_file(tmp_path: Path) -> None:
    path = write(tmp_path, "data_port = 9000\ngateways = 3\n[replication]\nhold_ms = 5\n")
    config = load_config(
        path,
        {"data_port": 9001, "mesh_port": None, "replication.hold_ms": 7, "http.connections_max": 9},
    )
    assert (config.data_port, config.mesh_port, config.gateways) == (9001, 8789, 3)
    assert (config.replication.hold_ms, config.http.connections_max) == (7, 9)


def test_directory_is_the_folder_of_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, "")
    monkeypatch.chdir(tmp_path)
    assert load_config(Path("kvp2p.toml")).directory == tmp_path
    assert "unknown setting" in refusal(tmp_path, 'directory = "/elsewhere"')


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("dataport = 1", ": unknown setting 'dataport'; did you mean 'data_port'?"),
        ("replicas = 1", ": unknown setting 'replicas'; did you mean 'replication'?"),
        (
            "[replication]\nhold = 1",
            ": [replication] unknown setting 'hold'; did you mean 'hold_ms'?",
        ),
        ("[htpp]\na = 1", ": unknown setting 'htpp'; did you mean 'http'?"),
        ("http = 3", ": [http] must be a table, not 3"),
        ("data_port = 0", ": data_port must be from 1 to 65535, not 0"),
        ("data_port = 65536", ": data_port must be from 1 to 65535, not 65536"),
        ("data_port = '8787'", ": data_port must be a whole number, not '8787'"),
        (f"advertise = '{'a' * 255}'", ": advertise has 255 characters; the limit is 254"),
        ("data_port = true", ": data_port must be a whole number, not True"),
        (
            "data_port = 8789",
            ": data_port and mesh_port must differ: data_port 8789, mesh_port 8789",
        ),
        (
            "http.admin_addresses = ['10.0.0.0/8', '!10.0.0.1/8']",
            (
                ": [http] admin_addresses has the invalid range '!10.0.0.1/8'; write 10.0.0.0/8 or "
                "2001:db8::1"
            ),
        ),
        ("gateways = 0", ": gateways must be from 1 to 64, not 0"),
        (
            "log_level = 'loud'",
            ": log_level must be one of debug, info, warning, error, not 'loud'",
        ),
        ("log_format = 'xml'", ": log_format must be one of console, json, not 'xml'"),
        (
            "host = ''",
            ": host must be an address or host name without scheme, port or brackets, not ''",
        ),
        (
            "advertise = 'http://a:1'",
            (
                ": advertise must be an address or host name without scheme, port or brackets, "
                "not 'http://a:1'"
            ),
        ),
        ("advertise_mesh_port = 0", ": advertise_mesh_port must be from 1 to 65535, not 0"),
        (
            "advertise_data_port = 8789",
            (
                ": advertise_data_port and advertise_mesh_port must differ: "
                "advertise_data_port 8789, advertise_mesh_port 8789"
            ),
        ),
        (
            "mesh.dial_from = 'n1'",
            (
                ": [mesh] dial_from is 'n1'; it must be an IP address of this machine, "
                "such as 10.0.0.1"
            ),
        ),
        ("join = 'ws://a:1'", ": join must be a list of strings, not 'ws://a:1'"),
        (
            "join = ['ws://a:1', 'http://a:1']",
            (
                ": join has the invalid URL 'http://a:1': it must be the URL of a mesh port, such "
                "as wss://10.0.0.1:8789"
            ),
        ),
        ("ready_lag_ms_max = 0", ": ready_lag_ms_max must be from 1 to 3600000, not 0"),
        (
            "[store]\nmap_bytes = 4096",
            f": [store] map_bytes must be from {1 << 26} to {1 << 46}, not 4096",
        ),
        (
            "[http]\nidle_timeout_ms = 0",
            ": [http] idle_timeout_ms must be from 100 to 3600000, not 0",
        ),
        (
            "[http]\ndownload_bytes_per_second_min = 0",
            ": [http] download_bytes_per_second_min must be from 1 to 1000000000, not 0",
        ),
        ("[replication]\nbusy_ms = 1.5", ": [replication] busy_ms must be a whole number, not 1.5"),
        (
            "[mesh]\nbackoff_ms_max = 10001",
            ": [mesh] backoff_ms_max is 10001; it must not exceed 10000",
        ),
        (
            "[replication]\ndigest_idle_ms = 100",
            ": [replication] digest_busy_ms must not exceed digest_idle_ms",
        ),
    ],
)
def test_invalid_setting_is_rejected_with_its_name_value_and_limit(
    tmp_path: Path, text: str, message: str
) -> None:
    assert refusal(tmp_path, text) == message


@pytest.mark.parametrize("host", ["0.0.0.0", "0", "::0"])
def test_node_must_advertise_an_address_that_others_can_dial(tmp_path: Path, host: str) -> None:
    advice = (
        "it means all addresses of a machine; set advertise to an address of this machine that "
        "they can reach, such as 10.0.0.1"
    )
    for settings, name in (({"host": host}, "host"), ({"advertise": host}, "advertise")):
        assert refusal(tmp_path, "", **settings) == (
            f" with --{name}: peers cannot connect to {name} {host!r}: {advice}"
        )
    NodeConfig(directory=tmp_path, host=host, advertise="10.0.0.1")


def test_error_names_the_flag_with_an_invalid_value(tmp_path: Path) -> None:
    assert refusal(tmp_path, "", data_port=70_000) == (
        " with --data-port: data_port must be from 1 to 65535, not 70000"
    )


def test_invalid_or_missing_toml_file_is_rejected(tmp_path: Path) -> None:
    assert " is not valid TOML: " in refusal(tmp_path, "data_port = ")
    with pytest.raises(ConfigError, match="does not exist; `kvp2p init"):
        load_config(tmp_path / "nowhere" / "kvp2p.toml")


def test_clock_offset_is_a_checked_flag_but_no_setting(tmp_path: Path) -> None:
    assert "unknown setting 'clock_offset_ms'" in refusal(tmp_path, "clock_offset_ms = 0")
    assert load_config(write(tmp_path, ""), {"clock_offset_ms": 0}).clock_offset_ms == 0
    with pytest.raises(ConfigError, match="clock_offset_ms must be from"):
        load_config(write(tmp_path, ""), {"clock_offset_ms": CLOCK_OFFSET_MS_MAX + 1})


def test_printed_configuration_reads_back_to_the_same(tmp_path: Path) -> None:
    config = NodeConfig(
        directory=tmp_path,
        host="::1",
        advertise="n1.example",
        join=("ws://a:1", "ws://[::1]:2"),
        bind_namespaces=('1=ä"\\\x7f😀',),
        ready_lag_ms_max=5,
        store=StoreSettings(map_bytes=1 << 30),
        http=HttpSettings(idle_timeout_ms=1_500),
    )
    for original in (config, NodeConfig(directory=tmp_path)):
        assert load_config(write(tmp_path, dump(original))) == original


def test_configuration_cannot_be_changed(tmp_path: Path) -> None:
    config = NodeConfig(directory=tmp_path)
    with pytest.raises(FrozenInstanceError):
        config.gateways = 3
    with pytest.raises(ConfigError, match="gateways"):
        replace(config, gateways=-1)
    with pytest.raises(ConfigError, match="directory must be absolute"):
        replace(config, directory=Path("d"))


def test_urls_use_the_advertised_host(tmp_path: Path) -> None:
    config = NodeConfig(directory=tmp_path, host="0.0.0.0", advertise="::1")
    assert config.data_url == "http://[::1]:8787"
    assert config.mesh_url == "wss://[::1]:8789"
    assert NodeConfig(directory=tmp_path).data_url == "http://127.0.0.1:8787"
    # Nodes pass on tokens to this address, so it is encrypted even if plain HTTP is allowed.
    config = NodeConfig(directory=tmp_path, host="10.0.0.1", http=HttpSettings(plain_http="always"))
    assert config.data_url == "https://10.0.0.1:8787"
    config = NodeConfig(directory=tmp_path, http=HttpSettings(plain_http="never"))
    assert config.data_url == "https://127.0.0.1:8787"


def test_advertised_ports_may_differ_from_the_local_ports(tmp_path: Path) -> None:
    config = NodeConfig(
        directory=tmp_path,
        advertise="n1.example",
        advertise_data_port=9787,
        advertise_mesh_port=443,
    )
    assert (config.data_url, config.mesh_url) == ("https://n1.example:9787", "wss://n1.example:443")
    assert (config.data_port, config.mesh_port) == (8787, 8789)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", 'master_key = "k"\n'),
        ("# mine\n[store] # b\n", '# mine\nmaster_key = "k"\n\n[store] # b\n'),
        ("mesh.a = 'a' # b", "mesh.a = 'a' # b\nmaster_key = \"k\"\n"),
        (" 'master_key'='x' # why\nhost = 'a'\n", " 'master_key'='k' # why\nhost = 'a'\n"),
        ('a = """\nmaster_key = 1\n"""\n', 'a = """\nmaster_key = 1\n"""\nmaster_key = "k"\n'),
    ],
)
def test_edit_keeps_comments_and_other_settings(tmp_path: Path, before: str, after: str) -> None:
    path = tmp_path / "kvp2p.toml"
    path.write_text(before)
    edit_settings(path, {"master_key": "k"})
    assert path.read_text() == after
