"""The parts of the public interface that the code declares, so that no node must run."""

import dataclasses
import inspect
import json
import re
from annotationlib import type_repr
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from kvp2p.core.errors import ConfigError
from kvp2p.http.api.metrics import METRIC_HELP
from kvp2p.http.api.openapi import openapi_json
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.config import NOT_SETTINGS, NodeConfig
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.tools import failures
from scripts.programs import ROOT
from tests.cli.command_tree import all_commands
from tests.documents.tables.metrics_table import alert_rules
from tests.interface.facts import Facts
from tests.interface.json_schemas import Schema, SchemaReader

_NO_LIMIT: Final = 1 << 64
# The errors that the commands and the clients make themselves.
_OWN_CODE: Final = r'(?:Failure\(\s*[\w.]+,|(?:refused|Unavailable|Failed|KvError)\()\s*"([a-z_]+)"'


def _found_in(pattern: str, *globs: str) -> set[str]:
    files = (file for glob in globs for file in (ROOT / "kvp2p").glob(glob))
    return {found for file in files for found in re.findall(pattern, file.read_text())}


def commands() -> Facts:
    """Return the commands with their parameters, the environment variables and the exit codes."""
    facts = Facts()
    for words, command in all_commands():
        subject = facts.add(" ".join(("kvp2p", *words)))
        arguments = [each for each in command.params if isinstance(each, click.Argument)]
        for number, argument in enumerate(arguments, 1):
            facts.add(subject, f"argument {number}", **_properties_of(argument))
        for option in command.params:
            if isinstance(option, click.Option):
                for name in (*option.opts, *option.secondary_opts):
                    facts.add(subject, name, **_properties_of(option))
    for name in _found_in(r'"(KVP2P_[A-Z_]+)"', "cli/**/*.py", "tools/**/*.py", "client/**/*.py"):
        facts.add(f"variable {name}")
    for name, code in vars(failures).items():
        if name.isupper() and isinstance(code, int):
            facts.add(f"exit code {name}", number=code)
    return facts


def _properties_of(parameter: click.Parameter) -> dict[str, Any]:
    kind, default = parameter.type, parameter.default
    has_default = isinstance(default, str | int) and default not in ("", False)
    return {
        "takes": "nothing" if getattr(parameter, "is_flag", False) else "a value",
        "accepts": ["integer"] if kind.name == "integer" else None,  # all others take any text
        "choices": getattr(kind, "choices", None),
        "minimum": getattr(kind, "min", None),
        "maximum": getattr(kind, "max", None),
        "default": None if parameter.required else str(default if has_default else "none"),
        "required": parameter.required,
        "repeatable": parameter.multiple or parameter.nargs == -1,
        "variable": parameter.envvar,
    }


def http(document: Schema | None = None) -> Facts:
    """Return the operations and the schemas of /openapi.json."""
    document = document or json.loads(openapi_json())
    facts = Facts()
    components = document["components"]
    reader = SchemaReader(facts, components["schemas"], has_public_names=True)

    def add_response(response: Schema, *path: str) -> None:
        subject = facts.add(*path, same_as=response.get("$ref"))
        for media, content in response.get("content", {}).items():
            reader.read(content["schema"], "returns", subject, media)
        for name, header in response.get("headers", {}).items():
            reader.read(header["schema"], "returns", subject, f"header {name}")

    for name, response in components["responses"].items():
        add_response(response, f"error response {name}")
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            schemes = operation.get("security", document["security"])
            route = facts.add(
                f"{method.upper()} {path}",
                id=operation["operationId"],
                accepts=[name for scheme in schemes for name in scheme],
            )
            for parameter in operation["parameters"]:
                name = f"{parameter['in']} {parameter['name']}"
                is_required = parameter.get("required", False)
                reader.read(parameter["schema"], "accepts", route, name, required=is_required)
            if body := operation.get("requestBody"):
                subject = facts.add(route, "body", required=body["required"])
                for media, content in body["content"].items():
                    reader.read(content["schema"], "accepts", subject, media)
            for status, response in operation["responses"].items():
                add_response(response, route, f"status {status}")
    return facts


def errors() -> Facts:
    """Return the error codes of nodes, and those that commands and clients add."""
    facts = Facts()
    for code, error in ERROR_STATUSES.items():
        facts.add(f"error {code}", status=error.status, retryable=str(error.retryable))
    for code in _found_in(
        _OWN_CODE, "cli/**/*.py", "tools/**/*.py", "client/**/*.py", "client/js/*.js"
    ):
        facts.add(f"error {code}")
    return facts


def settings() -> Facts:
    """Return the settings. Their limits are found by trying values, with all others at defaults."""
    facts = Facts()
    config = NodeConfig(directory=Path("/"))
    sections = {"": config} | {
        f"[{each.name}] ": section
        for each in dataclasses.fields(config)
        if dataclasses.is_dataclass(section := getattr(config, each.name))
    }
    for prefix, section in sections.items():
        for each in dataclasses.fields(section):
            default = getattr(section, each.name)
            if each.name not in NOT_SETTINGS and not dataclasses.is_dataclass(default):
                kinds = type_repr(each.type).split(" | ")
                limits = _limits_of(section, each.name, is_number="int" in kinds)
                facts.add(prefix + each.name, accepts=kinds, default=json.dumps(default), **limits)
    return facts


def _limits_of(section: Any, name: str, *, is_number: bool) -> dict[str, Any]:
    def is_valid(value: object) -> bool:
        try:
            dataclasses.replace(section, **{name: value})
        except ConfigError:
            return False
        return True

    default = getattr(section, name)
    if is_number:
        start = 1_024 if default is None else default
        assert is_valid(start), name
        return {
            "minimum": _last_valid(is_valid, start, -_NO_LIMIT),
            "maximum": _last_valid(is_valid, start, _NO_LIMIT),
        }
    if isinstance(default, str) and not is_valid("unknown"):
        quoted = re.findall(r'"(\w+)"', inspect.getsource(type(section)))
        return {"values": list(filter(is_valid, quoted))}
    return {}


def _last_valid(is_valid: Callable[[int], bool], valid: int, beyond: int) -> int | None:
    """Return the valid number that is nearest to `beyond`, or None if that is valid too."""
    if is_valid(beyond):
        return None
    while abs(beyond - valid) > 1:
        middle = (valid + beyond) // 2
        valid, beyond = (middle, beyond) if is_valid(middle) else (valid, middle)
    return valid


def monitoring() -> Facts:
    """Return the metrics, the alerts and the operations of the audit log."""
    facts = Facts()
    for name in METRIC_HELP:  # the name decides the type and the unit
        facts.add(f"metric {name}")
    for rule in alert_rules():
        facts.add(f"alert {rule['alert']}", severity=rule["labels"]["severity"])
    for operation in vars(audit_log).values():
        if isinstance(operation, audit_log.Operation):
            facts.add(f"audit operation {operation.name}")
    return facts
