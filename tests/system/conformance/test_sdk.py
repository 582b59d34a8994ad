"""Two versions of Cloudflare's Python SDK behave as docs/reference/compatibility.md says."""

import json
from collections.abc import Callable
from functools import cache
from pathlib import Path
from textwrap import dedent, indent

import pytest

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import SDKS, installed
from tests.programs import output_of
from tests.system.conformance.case import Case
from tests.system.conformance.conftest import IN_THE_BUCKET, NAMESPACES, check_objects
from tests.system.conformance.sdk_cases import OF_ONE_SDK, SDK_GROUPS

pytestmark = pytest.mark.slow

PROBE = Path(__file__).with_name("sdk_probe.py")
SDK_OF = {sdk: sdk for sdk in SDKS} | {"sdk-5-bucket": "cloudflare-5"}  # by the namespace
ALONE = {case.name: sdk for sdk, cases in OF_ONE_SDK.items() for case in cases}
CASES = [
    (sdk, case)
    for sdk in SDKS
    for group in SDK_GROUPS.values()
    for case in group
    if ALONE.get(case.name, sdk) == sdk
]


def write_cases(folder: Path, sdk: str) -> None:
    """Write the module `cases.py`, which has a function for each case of this SDK, to a folder."""
    lines = ["CASES = {}"]
    for number, (_, case) in enumerate(candidate for candidate in CASES if candidate[0] == sdk):
        lines += [
            f"def case_{number}(client, kv, far, at, store, title, json):",
            indent(dedent(case.does), "    "),
        ]
        lines.append(f"CASES[{case.name!r}] = case_{number}")
    (folder / "cases.py").write_text("\n".join(lines) + "\n", encoding="utf-8")


@pytest.fixture(scope="module")
def results_of(
    conformance_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str], dict[str, object]]:
    """Return a function that runs all cases in a namespace once, and returns their results."""

    @cache
    def run(title: str) -> dict[str, object]:
        state = conformance_cluster.state
        sdk = SDK_OF[title]
        near, far = (f"{state.node(name).url}/client/v4" for name in ("n2", "n3"))
        folder = tmp_path_factory.mktemp(sdk)
        write_cases(folder, sdk)
        place = {
            "near": near,
            "far": far,
            "token": state.token,
            "account": state.account_id,
            "namespace": NAMESPACES[title].hex(),
            "titles": title,
        }
        printed = output_of([installed(sdk) / "bin" / "python", PROBE, folder, json.dumps(place)])
        results: dict[str, object] = json.loads(printed)
        return results

    return run


@pytest.mark.parametrize(
    ("title", "case"),
    [
        pytest.param(
            title,
            case,
            id=f"{title}-{case.name}",
            marks=pytest.mark.long if title in IN_THE_BUCKET else [],
        )
        for title in SDK_OF
        for sdk, case in CASES
        if sdk == SDK_OF[title]
    ],
)
def test_sdk_gets_the_result_of_the_table(
    conformance_cluster: Cluster,
    results_of: Callable[[str], dict[str, object]],
    title: str,
    case: Case,
) -> None:
    assert results_of(title)[case.name] == case.expected
    check_objects(conformance_cluster, title, case)
