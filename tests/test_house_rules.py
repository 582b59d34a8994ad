"""House rules for all files of the project.

Each rule is a function that returns the faults of one file. Every rule must also find the faults in
an example that breaks it.
"""

import ast
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from tests.project_files import ROOT, parsed, project_files

LINE_CHARS_MAX = 100
TEST_NAME_WORDS_MIN = 3
PYTEST_OPTIONS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]
WATCHDOG_SECONDS = PYTEST_OPTIONS["ini_options"]["faulthandler_timeout"]

# Files whose lines may be longer. Data has no limit, and ruff checks the lines of Python files.
LONG_LINES_ALLOWED = (".json", ".jsonl", ".txt", ".py")

# A package of kvp2p imports only those before it.
PACKAGES = (
    "core",
    "schema",
    "store",
    "net",
    "client",
    "runtime",
    "http",
    "server",
    "testing",
    "tools",
    "cli",
)
TOP_MODULES = (
    "__init__.py",
    "__main__.py",
    "atomic_file.py",
    "extras.py",
    "linux.py",
    "path_checks.py",
    "replica.py",
    "version.py",
)
_OTHER_MACHINES = ("core.edges", "core.archive", "core.bucket")
# Inside a package: the folders that a folder must not import.
MAY_NOT_IMPORT = {
    "core/data": ("core.state", "core.wire", "core.member", *_OTHER_MACHINES),
    "core/state": ("core.wire", "core.member", *_OTHER_MACHINES),
    "core/member": ("core.wire", *_OTHER_MACHINES),
    "http/cloudflare": ("http.gateway", "http.api"),
    "http/gateway": ("http.api",),
    "http/api": ("http.gateway",),
    "server/node": ("http",),
    "server/supervisor": ("server.offline",),
}

# The packages that a node runs. `core`, `schema` and `net` also serve programs outside a node.
NODE_PACKAGES = ("core", "store", "net", "runtime", "http", "server")
# The only files of a node that import the client, because they send requests.
NODE_FILES_THAT_SEND = ("kvp2p/http/api/admin/other_nodes.py",)
# All that these packages may import of kvp2p, besides themselves and TOP_MODULES. `core.*` stands
# for the modules at the top of core/, without its folders.
MAY_ONLY_IMPORT = {
    "schema": ("core",),
    "client": (
        "core",
        "schema",
        "net.addresses",
        "net.http_response",
        "net.name_lookups",
        "net.tls.contexts",
    ),
    "tools": ("core.*", "schema", "client", "net.addresses"),
}

# The core has no clock, no randomness, no I/O and no logging. So it must not import these modules.
NOT_IN_CORE = {
    "asyncio",
    "cbor2",
    "concurrent",
    "datetime",
    "http",
    "httpcore2",
    "httptools",
    "io",
    "lmdb",
    "logging",
    "multiprocessing",
    "os",
    "pathlib",
    "queue",
    "random",
    "secrets",
    "select",
    "selectors",
    "signal",
    "socket",
    "ssl",
    "structlog",
    "subprocess",
    "sys",
    "tempfile",
    "threading",
    "time",
    "trio",
    "trio_websocket",
    "uuid",
}

# How the names begin that conda-forge's builds of CPython 3.11 or 3.15 lack, by module. They were
# found by comparing `dir` of all standard modules with a build for a current C library.
NOT_IN_EVERY_BUILD = {
    "fcntl": "F_ADD_SEALS|F_GET_SEALS|F_SEAL_",
    "mmap": "MADV_FREE",
    "os": "copy_file_range|memfd_create|pidfd_open|MFD_|P_PIDFD|RWF_",
    "select": "EPOLLEXCLUSIVE",
    "signal": "pidfd_send_signal",
    "socket": "IPPROTO_MPTCP|IPV6_(DONTFRAG|(RECV)?PATHMTU)|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT",
}

# The words are split here, so that this file does not break its own rule. Only upper case counts.
# Three X in quotes are allowed: they are a currency code of ISO 4217.
NOTE_FOR_LATER = re.compile(
    r"\b(TO" + r"DO|FIX" + r"ME|HA" + r"CK|NotImplemented" + r"Error)\b|(?<![\w'\"])X" + r"XX\b"
)
SKIPPED_TEST = re.compile(
    r"\bpytest\.(mark\.)?(sk" + r"ip|xf" + r"ail)|\bimportorsk" + r"ip\b|\bunittest\.sk" + r"ip"
)
# Each alternative begins with a fixed character, which makes the search 40 times as fast. Therefore
# the lookbehind follows this character.
PLACE = re.compile(
    # Folders of one machine, at the start of an absolute path.
    r"/(?<![\w.~*)}\]-]/)(?:ro" + r"ot|wo" + r"rk|ho" + r"me|op" + r"t|Us" + r"ers)/\w"
    # Options and addresses of package indexes, which users choose themselves.
    r"|-(?<![\w-]-)-(?:(?:extra-)?index-u" + r"rl|find-li" + r"nks|trusted-ho" + r"st)"
    r"|p(?<!\wp)ypi\.or" + r"g|p(?<!\wp)ythonhosted\.o" + r"rg|/sim" + r"ple/"
)

# Methods that are async because of a protocol, such as trio's streams, context managers and
# iterators. Other functions that must be async, but never wait, have the comment ASYNC_MARK in the
# line of their `def`, followed by the name of what requires it.
ASYNC_BY_PROTOCOL = {
    "__aenter__",
    "__aexit__",
    "__anext__",
    "aclose",
    "receive",
    "receive_some",
    "send",
    "send_all",
    "send_eof",
    "wait_send_all_might_not_block",
}
ASYNC_MARK = "# async is required by "

# A function with such a name is a question, as a property is.
QUESTION = re.compile(r"_?(is|are|has|can|may|must)_")
CHANGING_METHODS = {"add", "append", "clear", "discard", "pop", "popleft", "remove", "setdefault"}
# A question with this comment in its head may keep what it has found, as a cache does.
CACHE_MARK = "# remembers "

Rule = Callable[[str, str], Iterator[str]]


def statements(text: str) -> Iterator[ast.stmt]:
    """Yield all statements of a file, also inner ones. `ast.walk` would also visit expressions."""
    waiting: list[ast.AST] = list(parsed(text).body)
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.stmt):
            yield node
        for field in ("body", "orelse", "finalbody", "handlers", "cases"):
            waiting.extend(getattr(node, field, ()))


def line_of(text: str, found: re.Match[str]) -> int:
    """Return the number of the line in which a match begins."""
    return text.count("\n", 0, found.start()) + 1


def imported_modules(path: str, text: str) -> Iterator[tuple[int, str]]:
    """Yield the line and full name of each import, also of relative ones and in functions."""
    package = path.removesuffix(".py").split("/")[:-1]
    for node in statements(text):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            start = ".".join(package[: len(package) - node.level + 1]) if node.level else ""
            module = ".".join(part for part in (start, node.module) if part)
            for alias in node.names:
                yield node.lineno, f"{module}.{alias.name}"


def import_outside_its_layer(path: str, text: str) -> Iterator[str]:
    """Find imports that PACKAGES, MAY_NOT_IMPORT or NOT_IN_CORE forbids."""
    top, package, *rest = path.split("/")
    if top != "kvp2p" or package in TOP_MODULES:
        return
    if package not in PACKAGES:
        yield f"{path} is in none of the packages {', '.join(PACKAGES)}"
        return
    later = PACKAGES[PACKAGES.index(package) + 1 :]
    forbidden = [
        f"kvp2p.{name}." for name in (*later, *MAY_NOT_IMPORT.get(f"{package}/{rest[0]}", ()))
    ]
    for line, name in imported_modules(path, text):
        library = name.partition(".")[0]
        is_impure = library in NOT_IN_CORE and (library, rest[0]) != ("cbor2", "wire")
        if f"{name}.".startswith((*forbidden, "scripts.", "tests.")) or (
            package == "core" and is_impure
        ):
            yield f"{path}:{line}: this file may not import {name}"


def import_of_internals(path: str, text: str) -> Iterator[str]:
    """Find imports that MAY_ONLY_IMPORT does not list. So a tool works as any other client does."""
    top, package, *_ = path.split("/")
    if top != "kvp2p" or package not in MAY_ONLY_IMPORT:
        return
    allowed = [package, *MAY_ONLY_IMPORT[package], *(Path(name).stem for name in TOP_MODULES)]
    if "core.*" in allowed:
        allowed += [f"core.{file.stem}" for file in ROOT.glob("kvp2p/core/*.py")]
    prefixes = tuple(f"kvp2p.{name}." for name in allowed)
    for line, name in imported_modules(path, text):
        if name.startswith("kvp2p.") and not f"{name}.".startswith(prefixes):
            yield f"{path}:{line}: {package}/ may not import {name}"


def import_of_the_client_in_a_node(path: str, text: str) -> Iterator[str]:
    """Find files of a node that import client/, but send no requests. Its types are in schema/."""
    top, package, *_ = path.split("/")
    if top == "kvp2p" and package in NODE_PACKAGES and path not in NODE_FILES_THAT_SEND:
        for line, name in imported_modules(path, text):
            if f"{name}.".startswith("kvp2p.client."):
                yield f"{path}:{line}: a node may not import {name}; use schema/"


def import_of_the_command_line(path: str, text: str) -> Iterator[str]:
    """Find imports of click or cli/ in the rest of the package, and of a tool in TOP_MODULES.

    Any file may import a top module, so one that imported these would defeat the other rules.
    """
    if not path.startswith("kvp2p/") or path.startswith(("kvp2p/cli/", "kvp2p/__main__.py")):
        return
    forbidden = ("click.", "kvp2p.cli.", *(["kvp2p.tools."] if path.count("/") == 1 else []))
    for line, name in imported_modules(path, text):
        if f"{name}.".startswith(forbidden):
            yield f"{path}:{line}: this file may not import {name}"


def import_of_a_command(path: str, text: str) -> Iterator[str]:
    """Find imports of cli/commands/ in the package. Only the command table names its modules."""
    for line, name in imported_modules(path, text):
        if path.startswith("kvp2p/") and f"{name}.".startswith("kvp2p.cli.commands."):
            yield f"{path}:{line}: no module may import a command; move {name} out of commands/"


def script_that_imports_tests(path: str, text: str) -> Iterator[str]:
    """Find imports of tests/ in scripts/. Tests import scripts, never the other way round."""
    for line, name in imported_modules(path, text):
        if path.startswith("scripts/") and name.partition(".")[0] == "tests":
            yield f"{path}:{line}: this file may not import {name}"


def import_from_a_test(path: str, text: str) -> Iterator[str]:
    """Find imports from `test_` files. Shared code belongs into a module with a name."""
    for line, name in imported_modules(path, text):
        if name.startswith("tests.") and ".test_" in name:
            yield f"{path}:{line}: move {name} to a module whose name does not begin with test_"


def name_that_some_builds_lack(path: str, text: str) -> Iterator[str]:
    """Find uses of NOT_IN_EVERY_BUILD outside the module that replaces these names."""
    if path == "kvp2p/linux.py":
        return
    used = "\n".join([text, *(name for _, name in imported_modules(path, text))])
    for module, names in NOT_IN_EVERY_BUILD.items():
        for found in re.finditer(rf"{module}\.({names})\w*", used):
            yield f"{path}: some builds of CPython lack {found.group()}; use kvp2p/linux.py"


def loop_variable_without_a_name(path: str, text: str) -> Iterator[str]:
    """Find loop variables that are called `one`, and not after their thing."""
    if re.search(r"for [\w, ()*]*\bone\b", text):  # most files need no walk of their tree
        for node in ast.walk(parsed(text)):
            if isinstance(node, ast.For | ast.AsyncFor | ast.comprehension):
                for name in ast.walk(node.target):
                    if isinstance(name, ast.Name) and name.id == "one":
                        yield f"{path}:{name.lineno}: name the thing, as in `for row in rows`"


def offset_outside_its_module(path: str, text: str) -> Iterator[str]:
    """Find offsets of rows and versions outside the two modules that define these layouts."""
    if path.startswith("kvp2p/") and path not in ("kvp2p/core/data/row.py", "kvp2p/core/ids.py"):
        for found in re.finditer(r"\[(4:12|12:\w*|16:32|32:48|ROW_HEAD_BYTES:)\]", text):
            yield f"{path}:{line_of(text, found)}: use a name from row.py or ids.py"


def path_check_that_hides_errors(path: str, text: str) -> Iterator[str]:
    """Find the methods of `Path` that take an unreadable file for an absent one."""
    if path.startswith("kvp2p/"):
        for found in re.finditer(r"\.(exists|is_file|is_dir)\b(?!\(follow_symlinks)", text):
            yield f"{path}:{line_of(text, found)}: use the function of path_checks.py"


def note_or_skipped_test(path: str, text: str) -> Iterator[str]:
    """Find notes for later, unfinished functions and skipped tests."""
    for pattern in (NOTE_FOR_LATER, SKIPPED_TEST):
        for found in pattern.finditer(text):
            yield f"{path}:{line_of(text, found)}: {found.group()}"


def deadline_beyond_the_watchdog(path: str, text: str) -> Iterator[str]:
    """Find deadlines of tests that have no effect, because pytest ends their process earlier."""
    for found in re.finditer(r"mark\.deadline_s\(([\d_]+)\)", text):
        if int(found[1]) >= WATCHDOG_SECONDS:
            yield (
                f"{path}:{line_of(text, found)}: a deadline must be below {WATCHDOG_SECONDS} s, "
                "the faulthandler_timeout in pyproject.toml"
            )


def module_without_docstring(path: str, text: str) -> Iterator[str]:
    """Find modules without a docstring."""
    if not ast.get_docstring(parsed(text)):
        yield f"{path} has no docstring"


def test_name_that_is_too_short(path: str, text: str) -> Iterator[str]:
    """Find test names with fewer than three words after `test_`."""
    for node in statements(text):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith(
            "test_"
        ):
            words = [word for word in node.name.split("_")[1:] if word]
            if path.startswith("tests/") and len(words) < TEST_NAME_WORDS_MIN:
                yield f"{path}:{node.lineno}: {node.name}"


# The name begins with `test_`, but this is not a test.
test_name_that_is_too_short.__test__ = False


def own_nodes(function: ast.AsyncFunctionDef) -> Iterator[ast.AST]:
    """Yield the nodes in the body of a function, without those of inner functions."""
    waiting: list[ast.AST] = list(function.body)
    while waiting:
        node = waiting.pop()
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            waiting.extend(ast.iter_child_nodes(node))


def is_declaration_only(function: ast.AsyncFunctionDef) -> bool:
    """Return whether the body is only a docstring or `...`, as in a Protocol."""
    return all(
        isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        for node in function.body
    )


def async_without_waiting(path: str, text: str) -> Iterator[str]:
    """Find async functions that never wait."""
    lines = text.splitlines()
    for node in statements(text):
        if (
            not isinstance(node, ast.AsyncFunctionDef)
            or node.name in ASYNC_BY_PROTOCOL
            or is_declaration_only(node)
        ):
            continue
        if any(ASYNC_MARK in line for line in lines[node.lineno - 1 : node.body[0].lineno]):
            continue
        waits = (
            isinstance(inner, ast.Await | ast.AsyncFor | ast.AsyncWith)
            or (isinstance(inner, ast.comprehension) and inner.is_async)
            for inner in own_nodes(node)
        )
        if not any(waits):
            yield f"{path}:{node.lineno}: {node.name} is async, but never waits"


def is_own_state(node: ast.expr) -> bool:
    """Return whether an expression is an attribute of `self`, or something inside one."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
        if isinstance(node, ast.Name):
            return node.id == "self"
    return False


def changes_state(method: ast.FunctionDef, others: dict[str, ast.FunctionDef]) -> bool:
    """Return whether a method sets an attribute or the timer of an edge, or changes a container.

    It also counts if one of the `others` does, and the method calls it.
    """
    for node in ast.walk(method):
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()):
                return True
            case ast.Subscript(ctx=ast.Store() | ast.Del()) if is_own_state(node):
                return True
            case ast.Call(func=ast.Attribute(attr=name)) if name.endswith(("wake_at", "_or_wake")):
                return True
            case ast.Call(func=ast.Attribute(value=ast.Name("self"), attr=name)) if name in others:
                rest = {other: others[other] for other in others if other != name}
                if changes_state(others[name], rest):
                    return True
            case ast.Call(func=ast.Attribute(value=owner, attr=name)):
                if name in CHANGING_METHODS and is_own_state(owner):
                    return True
    return False


def question_that_changes_state(path: str, text: str) -> Iterator[str]:
    """Find properties, and methods such as `is_due`, that change something."""
    if not path.startswith("kvp2p/"):
        return
    lines = text.splitlines()
    for owner in statements(text):
        if not isinstance(owner, ast.ClassDef):
            continue
        methods = [
            node
            for node in owner.body
            if isinstance(node, ast.FunctionDef)
            if not any(CACHE_MARK in line for line in lines[node.lineno - 1 : node.body[0].lineno])
        ]
        by_name = {method.name: method for method in methods}
        for method in methods:
            is_property = "property" in map(ast.unparse, method.decorator_list)
            if (is_property or QUESTION.match(method.name)) and changes_state(method, by_name):
                yield f"{path}:{method.lineno}: {method.name} changes state; split or rename it"


def path_of_one_machine(path: str, text: str) -> Iterator[str]:
    """Find absolute paths of one machine, and addresses of package indexes."""
    for found in PLACE.finditer(text):
        yield f"{path}:{line_of(text, found)}: {found.group()}"


def line_too_long(path: str, text: str) -> Iterator[str]:
    """Find lines over 100 characters. In Markdown, tables and code may have longer lines."""
    if path.endswith(LONG_LINES_ALLOWED):
        return
    in_code = False
    for number, line in enumerate(text.splitlines(), start=1):
        if path.endswith(".md"):
            in_code ^= line.startswith("```")
            if in_code or line.startswith(("|", "    ")):
                continue
        if len(line) > LINE_CHARS_MAX:
            yield f"{path}:{number} has {len(line)} characters; the limit is {LINE_CHARS_MAX}"


PYTHON_RULES: list[Rule] = [
    import_outside_its_layer,
    import_of_internals,
    import_of_the_client_in_a_node,
    import_of_the_command_line,
    import_of_a_command,
    script_that_imports_tests,
    import_from_a_test,
    name_that_some_builds_lack,
    loop_variable_without_a_name,
    offset_outside_its_module,
    path_check_that_hides_errors,
    note_or_skipped_test,
    deadline_beyond_the_watchdog,
    module_without_docstring,
    test_name_that_is_too_short,
    async_without_waiting,
    question_that_changes_state,
]
# Rules for all files, also those that are not in Python.
GENERAL_RULES: list[Rule] = [path_of_one_machine, line_too_long]


def faults_in_tree(rule: Rule, *, python_only: bool) -> list[str]:
    """Return the faults of all files for a rule."""
    faults: list[str] = []
    for path in project_files():
        if python_only and not (
            path.endswith(".py") and path.startswith(("kvp2p/", "tests/", "scripts/"))
        ):
            continue
        content = (ROOT / path).read_bytes()
        if b"\0" not in content:
            faults.extend(rule(path, content.decode()))
    return faults


def import_cycle(imports: dict[str, set[str]]) -> list[str]:
    """Return the modules of a circular import, or an empty list."""
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        cycle: list[str] = error.args[1]
        return cycle
    return []


def package_imports() -> dict[str, set[str]]:
    """Return the kvp2p modules that each module imports, also inside functions."""
    paths = {
        path.removesuffix(".py").removesuffix("/__init__").replace("/", "."): path
        for path in project_files()
        if path.startswith("kvp2p/") and path.endswith(".py")
    }
    return {
        module: {
            found
            for _, name in imported_modules(path, (ROOT / path).read_text())
            if (found := name if name in paths else name.rpartition(".")[0]) in paths
        }
        for module, path in paths.items()
    }


def test_modules_have_no_circular_imports() -> None:
    assert import_cycle(package_imports()) == []


@pytest.mark.parametrize("path", NODE_FILES_THAT_SEND)
def test_each_node_file_that_may_import_the_client_still_does(path: str) -> None:
    assert any(import_of_the_client_in_a_node("kvp2p/http/a.py", (ROOT / path).read_text()))


def test_no_module_imports_the_top_of_the_package() -> None:
    assert [module for module, names in package_imports().items() if "kvp2p" in names] == []


def test_each_class_name_of_the_package_means_one_thing() -> None:
    names = Counter(
        node.name
        for path in project_files()
        if path.startswith("kvp2p/") and path.endswith(".py")
        for node in parsed((ROOT / path).read_text()).body
        if isinstance(node, ast.ClassDef)
    )
    assert [name for name, count in names.items() if count > 1] == []


def test_circular_imports_are_detected() -> None:
    imports = {"a": {"b"}, "b": {"c"}, "c": {"b"}, "d": {"a", "c"}}
    assert set(import_cycle(imports)) == {"b", "c"}
    assert import_cycle({"a": {"b"}, "b": {"c"}, "d": {"a", "c"}}) == []


@pytest.mark.parametrize("rule", PYTHON_RULES, ids=lambda rule: rule.__name__)
def test_all_python_files_follow_the_rule(rule: Rule) -> None:
    assert faults_in_tree(rule, python_only=True) == []


@pytest.mark.parametrize("rule", GENERAL_RULES, ids=lambda rule: rule.__name__)
def test_all_files_follow_the_rule(rule: Rule) -> None:
    assert faults_in_tree(rule, python_only=False) == []


def test_shell_scripts_have_no_notes_for_later() -> None:
    scripts = [path for path in project_files() if path.startswith(("scripts/", ".ci/"))]
    assert [
        fault
        for path in scripts
        for fault in note_or_skipped_test(path, (ROOT / path).read_text(errors="replace"))
    ] == []


def test_scripts_are_executable_and_start_an_existing_program() -> None:
    launchers = [
        path for path in project_files() if re.fullmatch(r"scripts/[a-z][a-z_]*|\.ci/run", path)
    ]
    assert launchers
    programs: list[str] = []
    for path in launchers:
        text = (ROOT / path).read_text()
        assert (ROOT / path).stat().st_mode & 0o111 == 0o111, f"{path} is not executable"
        assert text.startswith("#!/usr/bin/env bash\n"), f"{path} has no bash shebang"
        for module in re.findall(r"-m ((?:scripts|tests)\.[\w.]+)", text):
            programs.append(module)
            file = ROOT / (module.replace(".", "/") + ".py")
            assert file.is_file(), f"{path} starts the missing program {module}"
    assert "scripts.programs.demo.main" in programs


def test_project_files_include_known_files() -> None:
    paths = project_files()
    assert {
        "pyproject.toml",
        "kvp2p/__init__.py",
        "tests/test_house_rules.py",
        "scripts/check",
    } <= set(paths)


LONG_LINE = "x" * (LINE_CHARS_MAX + 1)
A_COMMAND = "kvp2p/cli/commands/a.py"
A_TOOL = "kvp2p/tools/bulk/a.py"

# Rule, path, content and number of faults. For most rules there is also a similar file without
# faults.
EXAMPLES: list[tuple[Rule, str, str, int]] = [
    (import_outside_its_layer, "kvp2p/core/a.py", "import time\nfrom os.path import join\n", 2),
    (import_outside_its_layer, "kvp2p/core/a.py", "def f():\n    from kvp2p.net import link\n", 1),
    (import_outside_its_layer, "kvp2p/core/a.py", "from .. import net, store\nimport cbor2\n", 3),
    (import_outside_its_layer, "kvp2p/core/wire/a.py", "import cbor2, kvp2p.core.ids\n", 0),
    (import_outside_its_layer, "kvp2p/core/data/a.py", "from kvp2p.core import member\n", 1),
    (import_outside_its_layer, "kvp2p/server/a.py", "from kvp2p import cli, client\n", 1),
    (import_outside_its_layer, "kvp2p/server/a.py", "import kvp2p.version\n", 0),
    (import_outside_its_layer, "kvp2p/http/api/a.py", "import kvp2p.http.gateway.main\n", 1),
    (import_outside_its_layer, "kvp2p/cli/a.py", "from scripts import simulator\n", 1),
    (import_outside_its_layer, "kvp2p/limits.py", "", 1),
    (import_outside_its_layer, "kvp2p/utils/a.py", "", 1),
    (import_outside_its_layer, "kvp2p/http/a.py", "from kvp2p.tools.sync import reports\n", 1),
    (import_of_internals, A_TOOL, "from kvp2p import store, runtime, http, server, testing\n", 5),
    (import_of_internals, A_TOOL, "from kvp2p.core.data.row import join_metadata\n", 1),
    (import_of_internals, A_TOOL, "def f():\n    from ...net import addresses, free_ports\n", 1),
    (import_of_internals, A_TOOL, "from kvp2p.core import errors, limits\n", 0),
    (import_of_internals, A_TOOL, "from kvp2p import client, replica, schema, tools\n", 0),
    (import_of_internals, "kvp2p/schema/a.py", "from kvp2p import core, net, store\n", 2),
    (import_of_internals, "kvp2p/client/a.py", "import kvp2p.store.reads, kvp2p.net.link\n", 2),
    (import_of_internals, "kvp2p/client/a.py", "import kvp2p.schema, kvp2p.net.addresses\n", 0),
    (import_of_the_client_in_a_node, "kvp2p/http/a.py", "from kvp2p.client import KeyInfo\n", 1),
    (import_of_the_client_in_a_node, NODE_FILES_THAT_SEND[0], "import kvp2p.client\n", 0),
    (import_of_the_command_line, A_TOOL, "import click\nfrom kvp2p.cli import session\n", 2),
    (import_of_the_command_line, "kvp2p/extras.py", "from kvp2p import cli, client, tools\n", 2),
    (import_of_the_command_line, A_COMMAND, "import click, kvp2p.cli.session\n", 0),
    (import_of_a_command, A_COMMAND, "from kvp2p.cli.commands.undo import point_of\n", 1),
    (import_of_a_command, A_COMMAND, "def f():\n    from . import keys\n", 1),
    (import_of_a_command, A_COMMAND, "if TYPE_CHECKING:\n    from .wait import Site\n", 1),
    (import_of_a_command, A_COMMAND, "from kvp2p.tools.bulk import undo\n", 0),
    (import_of_a_command, "kvp2p/cli/admin/a.py", "from kvp2p.cli import commands\n", 1),
    (script_that_imports_tests, "scripts/a.py", "from tests import simulator\n", 1),
    (import_from_a_test, "tests/a.py", "from tests.core.test_ids import ID\n", 1),
    (import_from_a_test, "tests/a.py", "from tests.testing.rig import start\n", 0),
    (script_that_imports_tests, "tests/a.py", "import tests.chaos, scripts.programs\n", 0),
    (name_that_some_builds_lack, "a.py", "from os import P_PIDFD\nos.mem" + "fd_create('')\n", 2),
    (name_that_some_builds_lack, "a.py", "from kvp2p.linux import TCP_NOTSENT_LOWAT\n", 0),
    (loop_variable_without_a_name, "a.py", "for one in [one for _, one in a]: pass\n", 2),
    (loop_variable_without_a_name, "a.py", "for row in rows: pass  # for one in ten\n", 0),
    (offset_outside_its_module, "kvp2p/store/a.py", "row[12:32], row[ROW_VERSION]\n", 1),
    (offset_outside_its_module, "kvp2p/store/a.py", "row[ROW_HEAD_BYTES:], row_body(row)\n", 1),
    (offset_outside_its_module, "kvp2p/core/data/row.py", "row[12:32]\n", 0),
    (path_check_that_hides_errors, "kvp2p/a.py", "a.exists(), map(Path.is_dir, b), is_dir(c)", 2),
    (note_or_skipped_test, "kvp2p/a.py", "# TO" + "DO: more\nraise NotImplemented" + "Error\n", 2),
    (
        note_or_skipped_test,
        "tests/a.py",
        "@pytest.mark.sk" + "ipif(True)\ndef f(): pytest.sk" + "ip()\n",
        2,
    ),
    (note_or_skipped_test, "tests/a.py", "@pytest.mark.xf" + "ail\n# X" + "XX\n", 2),
    (note_or_skipped_test, "tests/a.py", "currency = 'X" + "XX'\nskip = todo_list\n", 0),
    (deadline_beyond_the_watchdog, "a.py", f"@pytest.mark.deadline_s({WATCHDOG_SECONDS:_})\n", 1),
    (deadline_beyond_the_watchdog, "a.py", "@pytest.mark.deadline_s(120)\n", 0),
    (module_without_docstring, "kvp2p/a.py", "# A comment.\nimport ast\n", 1),
    (module_without_docstring, "kvp2p/a.py", '"""Say it."""\n', 0),
    (
        test_name_that_is_too_short,
        "tests/a.py",
        "class TestIt:\n    async def test_join(self): ...\n",
        1,
    ),
    (test_name_that_is_too_short, "tests/a.py", "def test_join_is_commutative(): ...\n", 0),
    (
        async_without_waiting,
        "kvp2p/a.py",
        "async def f():\n    async def g():\n        await h()\n    return g\n",
        1,
    ),
    (async_without_waiting, "kvp2p/a.py", "async def f():\n    return [x async for x in y]\n", 0),
    (
        async_without_waiting,
        "kvp2p/a.py",
        "async def f():\n    if a:\n        async with b: pass\n",
        0,
    ),
    (async_without_waiting, "kvp2p/a.py", "class A:\n    async def aclose(self): self.x = 1\n", 0),
    (
        async_without_waiting,
        "kvp2p/a.py",
        "async def f() -> int:  " + ASYNC_MARK + "Starlette\n    return 1\n",
        0,
    ),
    (
        async_without_waiting,
        "kvp2p/a.py",
        "class P(Protocol):\n    async def f(self) -> int: ...\n",
        0,
    ),
    (
        path_of_one_machine,
        "a.md",
        "see /ho" + "me/me/x\npip install --ind" + "ex-url x\nhttps://pypi.or" + "g/\n",
        3,
    ),
    (
        path_of_one_machine,
        "a.md",
        "kvp2p init --dir /var/lib/kvp2p, net/wo" + "rk/x, https://a.example/ho" + "me/x\n",
        0,
    ),
    *(
        (question_that_changes_state, "kvp2p/a.py", f"class A:\n {methods}\n", faults)
        for methods, faults in (
            ("def is_due(self): self.at = 1", 1),
            ("@property\n def size(self): del self.rows[0]", 1),
            ("def _has_room(self): self.rows.pop()", 1),
            ("def may_ask(self): return self.state.due_or_wake(1)", 1),
            ("def can_go(self): self.go()\n def go(self): self.go(); self.steps += 1", 1),
            ("def is_new(self): seen = {}; seen[1] = 2; seen.pop(1)", 0),
            (f"def is_new(self):  {CACHE_MARK}the answer\n  self.answer = 1", 0),
        )
    ),
    (line_too_long, "scripts/a", f"# {LONG_LINE}\n{LONG_LINE}\nshort\n", 2),
    (line_too_long, "a.c", LONG_LINE[:LINE_CHARS_MAX], 0),
    (line_too_long, "a.json", LONG_LINE, 0),
    (line_too_long, "a.md", f"```sh\nls\n```\n{LONG_LINE}\n", 1),
    (line_too_long, "a.md", f"| {LONG_LINE} |\n```sh\n{LONG_LINE}\n```\n    {LONG_LINE}\n", 0),
]


@pytest.mark.parametrize(("rule", "path", "text", "faults"), EXAMPLES)
def test_rule_finds_the_faults_in_its_example(
    rule: Rule, path: str, text: str, faults: int
) -> None:
    assert len(list(rule(path, text))) == faults


def test_every_rule_has_an_example_that_breaks_it() -> None:
    broken = {rule for rule, _, _, faults in EXAMPLES if faults}
    assert broken == {*PYTHON_RULES, *GENERAL_RULES}
