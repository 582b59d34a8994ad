"""Wrong settings in `kvp2p.toml`, with the error that prevents the start of the node."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigRow:
    """A configuration file, and the error message without the path of the file."""

    what: str
    text: str
    says: str


CONFIG: tuple[ConfigRow, ...] = (
    ConfigRow(
        what="`dataport = 8787`",
        text="dataport = 8787",
        says="unknown setting 'dataport'; did you mean 'data_port'?",
    ),
    ConfigRow(
        what="`idle_timeout = 5` under `[http]`",
        text="[http]\nidle_timeout = 5",
        says="[http] unknown setting 'idle_timeout'; did you mean 'idle_timeout_ms'?",
    ),
    ConfigRow(
        what="`[htpp]`",
        text="[htpp]\nconnections_max = 5",
        says="unknown setting 'htpp'; did you mean 'http'?",
    ),
    ConfigRow(
        what="`gateways = 0`", text="gateways = 0", says="gateways must be from 1 to 64, not 0"
    ),
    ConfigRow(
        what='`data_port = "8787"`',
        text='data_port = "8787"',
        says="data_port must be a whole number, not '8787'",
    ),
    ConfigRow(
        what="two ports with the same number",
        text="data_port = 8789",
        says="data_port and mesh_port must differ: data_port 8789, mesh_port 8789",
    ),
    ConfigRow(
        what="a mesh URL with another scheme",
        text='join = ["http://10.0.0.1:8787"]',
        says=(
            "join has the invalid URL 'http://10.0.0.1:8787': it must be the URL of a mesh port, "
            "such as wss://10.0.0.1:8789"
        ),
    ),
    ConfigRow(
        what='`host = "0.0.0.0"` without `advertise`',
        text='host = "0.0.0.0"',
        says=(
            "peers cannot connect to host '0.0.0.0': it means all addresses of a machine; set "
            "advertise to an address of this machine that they can reach, such as 10.0.0.1"
        ),
    ),
)
