"""The house rule of `kvp2p/core/formats.py`: no Python name is part of a format."""

import ast
from collections.abc import Iterator

import pytest

from tests.project_files import ROOT, parsed, project_files


def base_names(declared: ast.ClassDef) -> set[str]:
    return {ast.unparse(base).rpartition(".")[2] for base in declared.bases}


def descendants(ancestor: str, classes: list[ast.ClassDef]) -> Iterator[ast.ClassDef]:
    """Yield the subclasses of a class, and theirs. Each class name of the package is unique."""
    for declared in classes:
        if ancestor in base_names(declared):
            yield declared
            yield from descendants(declared.name, classes)


def states_its_key(field: ast.AnnAssign) -> bool:
    options = field.value.keywords if isinstance(field.value, ast.Call) else []
    return any(option.arg == "name" for option in options)


def implicit_names(texts: list[str]) -> Iterator[str]:
    """Find the classes and fields whose Python names would be encoded."""
    classes = [
        node for text in texts for node in parsed(text).body if isinstance(node, ast.ClassDef)
    ]
    maps = list(descendants("MapStruct", classes))
    for declared in (*maps, *descendants("ArrayStruct", classes)):
        options = {option.arg: option.value for option in declared.keywords}
        if options.keys() & {"array_like", "rename"}:
            yield f"{declared.name} changes the shape of its base class"
        tag = getattr(options.get("tag"), "value", None)
        if options.keys() & {"tag", "tag_field"} and type(tag) not in (int, str):
            yield f"{declared.name} needs a literal tag"
    for declared in maps:
        for field in declared.body:
            if (
                isinstance(field, ast.AnnAssign)
                and not ast.unparse(field.annotation).startswith("ClassVar")
                and not states_its_key(field)
            ):
                yield f"{declared.name}.{ast.unparse(field.target)} needs field(name=...)"


@pytest.mark.long
def test_each_declared_struct_states_its_tag_and_keys() -> None:
    paths = [path for path in project_files() if path.startswith("kvp2p/") and path.endswith(".py")]
    assert list(implicit_names([(ROOT / path).read_text() for path in paths])) == []


@pytest.mark.parametrize(
    ("text", "faults"),
    [
        ("class A(ArrayStruct, tag=1):\n  a: int", 0),
        ("class A(ArrayStruct, tag=True): ...", 1),
        ("class A(ArrayStruct, array_like=False): ...", 1),
        ("class A(MapStruct, tag_field='kind'): ...", 1),
        ("class A(MapStruct):\n  a: int = field(name='a')\n  b: ClassVar[int] = 1", 0),
        ("class A(MapStruct): ...\nclass B(A):\n  a: int\n  b: int = field(default=1)", 2),
    ],
)
def test_implicit_names_are_found_in_examples(text: str, faults: int) -> None:
    assert len(list(implicit_names([text]))) == faults
