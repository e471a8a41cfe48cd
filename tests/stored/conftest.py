import pytest

from support.programs import leave_out
from support.seaweedfs import find_seaweedfs, start_seaweedfs


@pytest.fixture(scope="module")
def seaweedfs():
    program = find_seaweedfs() or leave_out("SeaweedFS needs micromamba, or weed on the PATH")
    with start_seaweedfs(program) as variables:
        yield variables
