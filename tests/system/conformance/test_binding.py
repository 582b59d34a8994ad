"""The KV binding of a Worker, in workerd and in Miniflare, behaves as
kvp2p/docs/reference/compatibility.md says.
"""

import httpx
import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.system.conformance.binding_cases import BINDING_GROUPS
from tests.system.conformance.case import Case
from tests.system.conformance.conftest import check_objects

pytestmark = pytest.mark.slow

CASES = [case for group in BINDING_GROUPS.values() for case in group]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_worker_gets_the_result_of_the_table(
    conformance_cluster: Cluster, worker_title: str, worker_url: str, case: Case
) -> None:
    answer = httpx.get(f"{worker_url}&case={case.name}", timeout=30, trust_env=False)
    assert answer.json() == case.expected
    check_objects(conformance_cluster, worker_title, case)
