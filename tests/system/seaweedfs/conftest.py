"""The S3 server that the tests of this folder share. Its start takes 18 s."""

from collections.abc import Iterator

import pytest

from scripts.programs.cluster.seaweedfs import SeaweedFs, seaweedfs


@pytest.fixture(scope="package", autouse=True)
def s3_server() -> Iterator[SeaweedFs]:
    with seaweedfs() as server:
        yield server
