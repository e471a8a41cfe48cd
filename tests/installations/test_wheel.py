"""The built wheel works on other people's Pythons, and without the lock."""

import json
import os
import re
import subprocess
import sys
import tomllib

import numpy as np
import pandas as pd
import pytest
from packaging.requirements import Requirement
from statsmodels.formula.api import logit

from support.conda import install_from_conda_forge
from support.programs import leave_out
from tests.cluster.places import REPOSITORY

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]  # the first run downloads everything

PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
OLDEST, NEWEST = PYTHONS[0], PYTHONS[-1]
MASKED = "--set=spec.security.secureAggregation.mode=required"


def uv(*arguments):
    subprocess.run([sys.executable, "-m", "uv", "--quiet", *arguments], check=True)


def floors(parts):
    """Return a pin at its declared floor for each dependency of these extras, or of "base".

    A resolver's lowest resolution would pass over a floor that cannot be installed.
    """
    dependencies = {"base": PROJECT["dependencies"], **PROJECT["optional-dependencies"]}
    declared = [requirement for part in parts for requirement in dependencies[part]]
    pins = []
    for requirement in map(Requirement, declared):
        [floor] = [bound.version for bound in requirement.specifier if bound.operator == ">="]
        pins.append(f"{requirement.name}=={floor}")
    return pins


class Installation:
    """The wheel in a new virtual environment of conda-forge's Python."""

    def __init__(self, folder, wheel, version, extras, pins=()):
        conda = install_from_conda_forge(f"python-{version}", [f"python={version}"])
        if conda is None:
            leave_out("conda-forge's Python needs micromamba")
        self.folder = folder
        self.venv = folder / "venv"
        uv("venv", f"--python={conda}/bin/python", self.venv)
        uv("pip", "install", f"--python={self.venv}", f"{wheel}[{','.join(extras)}]", *pins)

    def run(self, program, *arguments):
        """Run an installed program outside the checkout, and return its standard output."""
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PYTHON", "FEDCORE_", "VIRTUAL_ENV"))
        }
        command = [self.venv / "bin" / program, *arguments]
        output = self.folder / "stdout"
        with output.open("w") as stdout:
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdout=stdout, stderr=subprocess.PIPE
            )
        with process:
            log = ""
            for line in process.stderr:
                log += line.decode()
                if b"error_repeated" in line:  # the job would wait for its deadline
                    process.terminate()
        assert process.returncode == 0, output.read_text() + log
        assert "Warning: " not in log
        return output.read_text()

    def run_job(self, name, job, *options):
        """Run a job in the run directory ``name``, and return its summary."""
        common = ["--json", f"--run-dir={name}"]
        summary = json.loads(self.run("fedcore", "run", job, *common, *options))
        assert (summary["phase"], summary["worker_restarts"]) == ("Succeeded", 0)
        return summary


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    uv("build", "--wheel", f"--out-dir={folder}", REPOSITORY)
    [built] = folder.glob("*.whl")
    return built


def check_masked_job(installation):
    job = REPOSITORY / "examples/minimal.yaml"
    summary = installation.run_job("masked", job, MASKED, "--rounds=2")
    assert summary["metrics"]["accuracy"] > 0.8
    assert (installation.folder / "masked/report.html").exists()


def check_analysis(installation):
    installation.run("fedcore", "init", "study", "--template=glm")
    formula = "readmitted ~ age + sex"
    installation.run_job("analysis", "study", f"--set=spec.task.parameters.formula={formula}")
    rows = pd.concat(map(pd.read_csv, installation.folder.glob("study/site-*.csv")))
    expected = logit(formula, rows).fit(disp=False).params
    [table] = installation.folder.glob("analysis/**/coefficients.csv")
    found = pd.read_csv(table)["coefficient"]
    np.testing.assert_allclose(sorted(found), sorted(expected), rtol=1e-5)


@pytest.mark.parametrize(
    ("version", "pins"),
    [
        pytest.param(OLDEST, [], id="oldest Python"),
        pytest.param(NEWEST, [], id="newest Python"),
        pytest.param(OLDEST, floors(["base", "tables"]), id="floors"),
    ],
)
def test_a_masked_job_and_an_analysis_succeed(version, pins, wheel, tmp_path):
    installation = Installation(tmp_path, wheel, version, ["tables"], pins)
    assert "Usage" in installation.run("fedcore", "--help")
    assert "Usage" in installation.run("kubectl-fedjob", "--help")
    check_masked_job(installation)
    check_analysis(installation)


@pytest.mark.long
@pytest.mark.linux
def test_a_name_that_only_condas_python_lacks_is_noticed(wheel, tmp_path):
    installation = Installation(tmp_path, wheel, OLDEST, ["report"])
    [file] = installation.venv.glob("lib/*/site-packages/fedcore/http_server/connection.py")
    faulty = file.read_text().replace(", _TCP_NOTSENT_LOWAT,", ", socket.TCP_NOTSENT_LOWAT,")
    file.unlink()  # it may be a hard link into uv's cache
    file.write_text(faulty)
    with pytest.raises(AssertionError, match="has no attribute 'TCP_NOTSENT_LOWAT'"):
        check_masked_job(installation)


@pytest.mark.long
def test_pytorch_and_privacy_work_with_all_extras_at_their_floors(wheel, tmp_path):
    extras = list(PROJECT["optional-dependencies"])
    installation = Installation(tmp_path, wheel, OLDEST, extras, floors(extras))
    examples = REPOSITORY / "examples"
    summary = installation.run_job("mnist", examples / "mnist.yaml", "--rounds=1", "--workers=2")
    assert summary["metrics"]["accuracy"] > 0.9
    installation.run_job("private", examples / "private.yaml", "--rounds=1")
    installation.run("fedcore", "init", "project", "--template=script")
    installation.run_job("script", "project", "--rounds=2")


@pytest.mark.long
@pytest.mark.parametrize(
    ("extras", "tests"),
    [
        (["operator"], "operator/runtime"),
        (["s3"], "runs/object_storage/test_working_copy.py"),
        (["tables"], "analyses/tables analyses/test_cohort.py analyses/test_holdout.py"),
        (["mlflow", "tensorboard"], "runs/trackers/test_backends.py"),
    ],
    ids=["operator", "s3", "tables", "trackers"],
)
def test_the_tests_of_an_extra_pass_at_its_floors(extras, tests, wheel, tmp_path):
    tools = ["hypothesis", "pytest", "pytest-timeout", "pandas"]
    installation = Installation(tmp_path, wheel, OLDEST, extras, floors(extras) + tools)
    # Old libraries use what their own, newer dependencies have deprecated.
    options = ["--quiet", "--tb=short", "-Wignore::DeprecationWarning"]
    paths = [REPOSITORY / "tests" / path for path in tests.split()]
    installation.run("pytest", *options, *paths)
