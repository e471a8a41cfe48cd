"""The built wheels work on other people's Pythons, and without the lock."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import closing
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from packaging.requirements import Requirement
from safetensors.numpy import load_file
from statsmodels.formula.api import logit

from fedcore.shipping import launcher
from images import install
from support.conda import install_from_conda_forge
from support.extension import HAS_STUDIES
from support.programs import leave_out, program
from support.waiting import eventually
from tests.cluster.places import REPOSITORY

# The first run downloads everything.
pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800)]

PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
OLDEST, NEWEST = PYTHONS[0], PYTHONS[-1]
MASKED = "--set=spec.security.secureAggregation.mode=required"
CONFINED_SCRIPT = f"""
import os, socket
import fedcore, fedcore_studies, numpy as np

assert "site-packages" in fedcore.__file__ and "site-packages" in fedcore_studies.__file__
assert not os.path.exists({str(REPOSITORY / "fedcore")!r})
assert [name for _, name in socket.if_nameindex()] == ["lo"]
model = {{"w": np.zeros(1)}}
for epoch in fedcore.epochs(2, model, samples=100):
    model["w"] += 1
"""
SCRIPT_WITH_VARIABLES = """
import os, pathlib, fedcore, numpy as np

def main():
    model, first, second = {"w": np.zeros(1)}, 1, 10
    for epoch in fedcore.epochs(2, model, samples=100):
        if epoch == 1 and not os.path.exists("killed"):
            pathlib.Path("killed").touch()
            os._exit(1)
        first, second = first + 1, second + 10
        model["w"][:] = first + second

main()
"""
SCRIPT_WITH_VERSIONS = """
from importlib.metadata import version
import fedcore, numpy as np, pydantic

assert (np.__version__, version("pyyaml")) == ("1.26.4", "6.0.1")
assert pydantic.VERSION.startswith("2.")
model = {"w": np.zeros(1)}
for epoch in fedcore.epochs(2, model, samples=100):
    model["w"] += 1
"""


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
    """Wheels in a new virtual environment of conda-forge's Python."""

    def __init__(self, folder, wheels, version, extras, pins=()):
        conda = install_from_conda_forge(f"python-{version}", [f"python={version}"])
        if conda is None:
            leave_out("conda-forge's Python needs micromamba")
        self.folder = folder
        self.venv = folder / "venv"
        self.log = ""
        """Standard error of the last program."""
        uv("venv", f"--python={conda}/bin/python", self.venv)
        core = [f"{wheel}[{','.join(extras)}]" for wheel in wheels[:1]]
        wanted = [*core, *wheels[1:], *pins]
        uv("pip", "install", f"--python={self.venv}", *wanted)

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
        self.log = log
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
def wheels(tmp_path_factory):
    """The core's wheel, followed by that of the studies if the checkout has them."""
    folder = tmp_path_factory.mktemp("dist")
    sources = [REPOSITORY, REPOSITORY / "studies"] if HAS_STUDIES else [REPOSITORY]
    for source in sources:
        uv("build", "--wheel", f"--out-dir={folder}", source)
    return sorted(folder.glob("*.whl"))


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


def check_restarted_script(installation):
    """Each Python has its own bytecode, and its own way to set the variables of a function."""
    project = installation.folder / "variables"
    project.mkdir()
    (project / "train.py").write_text(SCRIPT_WITH_VARIABLES)
    spec = "{rounds: 2, workers: {replicas: 1}, task: {script: {path: train.py}}}"
    header = "apiVersion: fedcore.dev/v1alpha1\nkind: FederatedJob\nmetadata: {name: variables}"
    (project / "job.yaml").write_text(f"{header}\nspec: {spec}\n")
    installation.run("fedcore", "run", project, "--run-dir", project / "run", "--no-report")
    assert (project / "killed").exists()
    assert load_file(project / "run/model.safetensors")["w"].tolist() == [33]


@pytest.mark.parametrize(
    ("version", "pins"),
    [
        pytest.param(OLDEST, [], id="oldest Python"),
        pytest.param(NEWEST, [], id="newest Python"),
        pytest.param(OLDEST, floors(["base", "tables"]), id="floors", marks=pytest.mark.long),
    ],
)
def test_a_masked_job_and_an_analysis_succeed(version, pins, wheels, tmp_path):
    installation = Installation(tmp_path, wheels, version, ["tables"], pins)
    assert "Usage" in installation.run("fedcore", "--help")
    assert "Usage" in installation.run("kubectl-fedjob", "--help")
    check_masked_job(installation)
    check_restarted_script(installation)
    if HAS_STUDIES:
        check_analysis(installation)


@pytest.mark.studies
@pytest.mark.linux
def test_a_hub_and_a_sandboxed_site_train_a_script(wheels, tmp_path, monkeypatch):
    from support.local_federation import HUB, LocalFederation, write_project

    program("bwrap")
    installation = Installation(tmp_path, wheels, OLDEST, ["tables"])
    # Only the steward and the organizer are played from the checkout.
    monkeypatch.setattr("support.local_federation.COMMAND", [installation.venv / "bin/fedcore"])
    monkeypatch.delenv("PYTHONPATH", raising=False)
    spec = {"task": {"script": {"path": "train.py"}}, "rounds": 2, "workers": {"replicas": 1}}
    spec["security"] = {"secureAggregation": {"mode": "off"}}
    project = write_project(tmp_path / "script", spec, {"train.py": CONFINED_SCRIPT})
    (tmp_path / "federation").mkdir()
    with closing(LocalFederation(tmp_path / "federation", ["a"])) as federation:
        federation.start(HUB)
        federation.start("a")
        job = federation.add_job(project)
        eventually(lambda: federation.approve("a", job))
        eventually(lambda: job.current_status().has_ended)
    assert load_file(job.path / "model.safetensors")["w"].tolist() == [2.0]


@pytest.mark.linux
def test_the_launcher_adds_fedcore_to_old_packages(wheels, tmp_path, monkeypatch):
    runtime = tmp_path / "runtime"
    monkeypatch.setattr(install, "TOOLS", Path(sys.prefix))
    install.download_runtime(REPOSITORY, runtime / "wheels", [OLDEST])
    shutil.copy(launcher.__file__, runtime)
    for wheel in wheels:
        shutil.copy(wheel, runtime / "wheels")

    # A team's environment has neither pip nor FedCore. Its pyOpenSSL needs an old cryptography.
    old_packages = ["numpy==1.26.4", "pydantic==1.10.22", "pyopenssl==24.3.0", "pyyaml==6.0.1"]
    team = Installation(tmp_path, [], OLDEST, [], old_packages)
    (tmp_path / "train.py").write_text(SCRIPT_WITH_VERSIONS)
    spec = {"task": {"script": {"path": "train.py"}}, "rounds": 2, "workers": {"replicas": 1}}
    job = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob", "spec": spec}
    (tmp_path / "job.yaml").write_text(json.dumps({**job, "metadata": {"name": "old"}}))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PIP_CONSTRAINT", str(tmp_path / "missing.txt"))

    team.run("python3", runtime / "launcher.py", "run", "job.yaml", "--run-dir=run")
    assert load_file(tmp_path / "run/model.safetensors")["w"].tolist() == [2.0]
    (warning,) = re.findall("warning: FedCore needs a newer package.*", team.log)
    assert re.search("pyopenssl 24.3.0 requires cryptography<45.*cryptography 5", warning)


@pytest.mark.long
@pytest.mark.studies
def test_wheels_of_different_builds_are_refused(wheels, tmp_path):
    installation = Installation(tmp_path, wheels, OLDEST, ["report"])
    [file] = installation.venv.glob("lib/*/site-packages/fedcore_fl_studies-*/METADATA")
    other = re.sub(r"(?m)^(Version: .*)\+.*", r"\1+h0", file.read_text())
    file.unlink()  # it may be a hard link into uv's cache
    file.write_text(other)
    with pytest.raises(AssertionError, match=r"but its studies have \S+\+h0; run `pip install"):
        installation.run("fedcore", "site", "run")


@pytest.mark.long
@pytest.mark.linux
def test_a_name_that_only_condas_python_lacks_is_noticed(wheels, tmp_path):
    installation = Installation(tmp_path, wheels, OLDEST, ["report"])
    [file] = installation.venv.glob("lib/*/site-packages/fedcore/http_server/connection.py")
    faulty = file.read_text().replace(", _TCP_NOTSENT_LOWAT,", ", socket.TCP_NOTSENT_LOWAT,")
    file.unlink()  # it may be a hard link into uv's cache
    file.write_text(faulty)
    with pytest.raises(AssertionError, match="has no attribute 'TCP_NOTSENT_LOWAT'"):
        check_masked_job(installation)


@pytest.mark.long
def test_pytorch_and_privacy_work_with_all_extras_at_their_floors(wheels, tmp_path):
    extras = [extra for extra in PROJECT["optional-dependencies"] if extra != "studies"]
    installation = Installation(tmp_path, wheels, OLDEST, extras, floors(extras))
    examples = REPOSITORY / "examples"
    summary = installation.run_job("mnist", examples / "mnist.yaml", "--rounds=1", "--workers=2")
    assert summary["metrics"]["accuracy"] > 0.9
    installation.run_job("private", examples / "private.yaml", "--rounds=1")
    installation.run("fedcore", "init", "project")
    installation.run_job("script", "project", "--rounds=2")


@pytest.mark.long
@pytest.mark.parametrize(
    ("extras", "tests"),
    [
        (["operator"], "operator/runtime"),
        (["s3"], "runs/object_storage/test_working_copy.py"),
        pytest.param(
            ["tables"],
            "studies/analyses/tables studies/analyses/test_cohort.py "
            "studies/analyses/test_holdout.py",
            marks=pytest.mark.studies,
        ),
        (["mlflow", "tensorboard"], "runs/trackers/test_backends.py"),
    ],
    ids=["operator", "s3", "tables", "trackers"],
)
def test_the_tests_of_an_extra_pass_at_its_floors(extras, tests, wheels, tmp_path):
    tools = ["hypothesis", "pytest", "pytest-timeout", "pandas"]
    installation = Installation(tmp_path, wheels, OLDEST, extras, floors(extras) + tools)
    # Old libraries use what their own, newer dependencies have deprecated.
    options = ["--quiet", "--tb=short", "-Wignore::DeprecationWarning"]
    paths = [REPOSITORY / "tests" / path for path in tests.split()]
    installation.run("pytest", *options, f"--basetemp={tmp_path / 'inner'}", *paths)
