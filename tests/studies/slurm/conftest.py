from contextlib import ExitStack, closing

import pytest

from support.programs import leave_out, program
from support.slurm import Slurm, is_available
from tests.studies.slurm.federation import SlurmFederation


@pytest.fixture
def slurm(request):
    """A cluster of its own. An indirect parameter names its process tracking."""
    program("bwrap")
    if not is_available():
        leave_out("Slurm needs root and apt")
    with closing(Slurm(getattr(request, "param", "pgid"))) as cluster:
        yield cluster


@pytest.fixture
def federate(tmp_path):
    """Return a function that sets up a `SlurmFederation`, whose processes end with the test."""
    with ExitStack() as stack:

        def set_up(slurm, spec, files):
            folder = tmp_path / ("control" if slurm is None else "cluster")
            return stack.enter_context(closing(SlurmFederation(folder, slurm, spec, files)))

        yield set_up
