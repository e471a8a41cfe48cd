"""A process imports a feature only if its job asks for it. tests/e2e has the operator."""

import pytest

from fedcore.cli.commands.train import PRELOAD
from support.extension import REPOSITORY
from support.imports import FEATURES, TASKS, list_imports_of_job, read_imports, run_verbosely

JOB = REPOSITORY / "examples/numpy.yaml"


def among(modules, *packages):
    return sorted(module for module in modules if module.startswith(packages))


@pytest.mark.integration
def test_a_plain_job_loads_no_feature(tmp_path):
    imports = list_imports_of_job(JOB, tmp_path / "run", "--workers=2", "--no-fork")
    assert "fedcore.engine.engine" in imports["coordinator"]
    assert among(imports["coordinator"], *FEATURES, TASKS) == []
    assert "fedcore.worker.pipeline" in imports["worker"]
    assert among(imports["worker"], *FEATURES) == []


@pytest.mark.integration
def test_the_fork_server_preloads_no_feature():
    imports = read_imports(run_verbosely("-c", f"import {', '.join(PRELOAD)}").stderr)
    assert "fedcore.worker.pipeline" in imports
    assert among(imports, *FEATURES) == []


@pytest.mark.integration
def test_a_masked_job_loads_only_its_masks(tmp_path):
    masked = "--set=spec.security.secureAggregation.mode=required"
    everybody = "--set=spec.quorum.percent=100"
    imports = list_imports_of_job(JOB, tmp_path / "run", "--workers=3", masked, everybody)
    for modules in imports.values():
        assert among(modules, "fedcore.privacy.secure_aggregation")
        assert among(modules, *(name for name in FEATURES if name != "fedcore.privacy")) == []


@pytest.mark.integration
def test_no_file_of_a_project_can_hide_a_library_from_a_feature():
    # A worker imports its features after the project's folder has come first on the path.
    code = """
import sys, fedcore.worker.main, fedcore.worker.worker
before = {name.partition(".")[0] for name in sys.modules}
import fedcore.privacy.secure_aggregation.client, fedcore.privacy.task_runner
import fedcore.simulation.baselines.trainer, fedcore.simulation.runner
print(*sorted({name.partition(".")[0] for name in sys.modules} - before))
"""
    finished = run_verbosely("-c", code)
    assert (finished.returncode, finished.stdout.split()) == (0, [])


def test_the_core_never_names_its_extension():
    files = [*REPOSITORY.glob("fedcore/**/*.py"), *REPOSITORY.glob("operator/**/*.py")]
    assert len(files) > 100
    assert [file for file in files if "fedcore_studies" in file.read_text()] == []
