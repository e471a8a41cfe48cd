"""A checkout whose folder studies/ is deleted has a whole core, which says nothing of studies."""

import json
import os
import re
import shutil
import subprocess
import sysconfig

import pytest
import yaml

from support.extension import REPOSITORY
from support.limits import HANG_SECONDS
from support.ports import free_port

# The first run downloads everything.
pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800)]

INSTALL = "pip install ./studies"
OF_STUDIES = re.compile(
    r"stud(y|ies)\b|\bhubs?\b|steward|disclosure|codebook|analys|--sites|--policy", re.IGNORECASE
)
READS_DATA = "import pathlib\npathlib.Path(__file__).with_name('read').touch()\ntask = print\n"


class Checkout:
    """A copy of the repository without studies/, in which `make numpy` has run."""

    def __init__(self, folder):
        self.folder = folder
        listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        names = subprocess.check_output(listing, cwd=REPOSITORY, text=True).split("\0")
        for name in names:
            if (REPOSITORY / name).is_file() and not name.startswith("studies/"):
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(REPOSITORY / name, folder / name)
        self.first_run = self.run("make", "numpy", timeout=None)

    def run(self, *command, timeout=HANG_SECONDS, **variables):
        """Return the exit code and the output of a command."""
        ours = ("PYTHON", "FEDCORE_", "VIRTUAL_ENV", "MAKE", "PYTEST")
        environment = {key: value for key, value in os.environ.items() if not key.startswith(ours)}
        finished = subprocess.run(
            list(map(str, command)),
            cwd=self.folder,
            env=environment | {"COLUMNS": "200"} | variables,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout,
        )
        return finished.returncode, finished.stdout

    def fedcore(self, *arguments):
        return self.run(self.folder / ".venv/bin/fedcore", *arguments)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    return Checkout(tmp_path_factory.mktemp("core"))


def lines_on_studies(text):
    return [line.strip() for line in text.splitlines() if OF_STUDIES.search(line)]


def test_make_numpy_trains_and_reports(checkout):
    exit_code, output = checkout.first_run
    assert exit_code == 0, output
    assert "Succeeded" in output
    assert lines_on_studies(output) == []
    [report] = checkout.folder.glob("runs/*/report.html")
    text = re.sub(r"(?s)<(style|svg|script).*?</\1>|<[^>]*>", " ", report.read_text())
    assert "accuracy" in text
    assert lines_on_studies(text) == []


@pytest.mark.long
def test_the_cores_tests_can_be_collected(checkout):
    # The tests' libraries come from our environment. Its editable installations do not.
    python = checkout.folder / ".venv/bin/python"
    exit_code, output = checkout.run(
        *(python, "-m", "pytest", "--collect-only", "--quiet"),
        timeout=None,
        PYTHONPATH=sysconfig.get_path("purelib"),
    )
    assert exit_code == 0, output[-3000:]
    assert "tests/engine/test_engine.py::" in output
    assert "tests/studies/" not in output


def test_the_help_has_one_line_on_studies(checkout):
    _, overview = checkout.fedcore("--help")
    [line] = lines_on_studies(overview)
    assert INSTALL in line
    commands = re.findall(r"^│ (\w+)  ", overview, re.MULTILINE)
    assert {"init", "run", "worker"} <= set(commands)
    assert not {"site", "sites", "predict", "stats"} & set(commands)
    for command in commands:
        exit_code, text = checkout.fedcore(command, "--help")
        assert (command, exit_code, lines_on_studies(text)) == (command, 0, [])


def test_a_new_project_is_valid_and_says_nothing_of_studies(checkout, tmp_path):
    project = tmp_path / "project"
    for command in ("init", project), ("validate", project):
        exit_code, output = checkout.fedcore(*command)
        assert (exit_code, lines_on_studies(output.replace(str(tmp_path), ""))) == (0, [])
    assert lines_on_studies("".join(file.read_text() for file in project.glob("*.*"))) == []
    assert "glm" not in checkout.fedcore("init", tmp_path / "other", "--template=none")[1]


def write_job(folder, **spec):
    (folder / "task.py").write_text(READS_DATA)
    spec = {"rounds": 1, "task": {"entrypoint": "task:task"}, "workers": {"replicas": 1}} | spec
    head = yaml.safe_load((REPOSITORY / "examples/numpy.yaml").read_text())
    (folder / "job.yaml").write_text(json.dumps(head | {"spec": spec}))
    return folder / "job.yaml"


KEY = "ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="
SITE = {"name": "a", "indexes": "0", "publicKey": KEY}
UNMASKED = {"security": {"secureAggregation": {"mode": "off"}}}


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param({"workers": {"replicas": 1, "sites": [SITE]}} | UNMASKED, id="sites"),
        pytest.param({"study": {"purpose": "Count."}}, id="study"),
        pytest.param({"task": {"analysis": "statistics"}}, id="analysis"),
    ],
)
def test_a_job_of_a_study_stops_wherever_it_is_started(checkout, tmp_path, spec):
    job = write_job(tmp_path, **spec)
    run_dir = f"--run-dir={tmp_path / 'run'}"
    for command in (
        ("validate", job),
        ("run", job, run_dir),
        ("run", job, "--on=kubernetes", "--dry-run"),
        ("coordinator", f"--job={job}", run_dir, "--host=127.0.0.1", f"--port={free_port()}"),
    ):
        exit_code, output = checkout.fedcore(*command)
        assert (exit_code, INSTALL in output) == (2, True), output
    assert not (tmp_path / "read").exists()


def test_a_study_file_is_not_ignored(checkout, tmp_path):
    (tmp_path / "study.yaml").write_text("purpose: Count.\n")
    exit_code, output = checkout.fedcore("run", write_job(tmp_path))
    assert (exit_code, INSTALL in output) == (2, True), output
    assert not (tmp_path / "read").exists()


def test_a_worker_with_a_policy_stops_before_it_loads_its_task(checkout, tmp_path):
    write_job(tmp_path)
    (tmp_path / "policy.yaml").write_text("{}")
    exit_code, output = checkout.fedcore(
        *("worker", "--coordinator=http://127.0.0.1:1", "--index=0", "--entrypoint=task:task"),
        *(f"--job-dir={tmp_path}", f"--policy={tmp_path / 'policy.yaml'}", "--job=job"),
        f"--state-dir={tmp_path / 'state'}",
    )
    assert (exit_code, INSTALL in output) == (2, True), output
    assert not (tmp_path / "read").exists()


@pytest.mark.parametrize("command", ["site run", "hub init", "list --on=hub", "run --sites=a"])
def test_a_command_of_studies_names_the_installation(checkout, command):
    exit_code, output = checkout.fedcore(*command.split())
    assert (exit_code, INSTALL in output) == (2, True), output
