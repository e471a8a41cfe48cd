"""What `make demo` does before it builds anything. tests/e2e/test_demo.py runs it whole."""

import json
import re
import shlex
import signal
import sys
from functools import reduce
from operator import getitem

import pytest
import yaml

from hack.demo import __main__ as command
from hack.demo.clusters import KindCluster, is_older
from hack.demo.shell import KUBECONFIG, STATE, DemoError, Shell
from tests.cluster.places import REPOSITORY
from tests.docs.pages import pages


@pytest.fixture
def demo(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command in an empty folder, on a machine without programs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    # The command locks its own file, and a real demo may be running.
    (tmp_path / "lock").touch()
    monkeypatch.setattr(command, "__file__", "lock")
    handler = signal.getsignal(signal.SIGTERM)

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["demo", *arguments])
        return command.main(), "".join(capsys.readouterr())

    yield run
    signal.signal(signal.SIGTERM, handler)


def test_names_all_missing_programs_and_makes_nothing(demo):
    code, output = demo("up")
    assert code == 1
    for program in "kind", "kubectl", "helm", "docker":
        assert f"{program} is not installed" in output
    assert not STATE.exists()


def test_down_needs_no_programs_if_there_is_no_demo(demo):
    assert demo("down") == (0, "There is no demo to remove.\n")


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [(["up", "--on=docker"], "a demo on podman"), (["down"], "podman is not installed")],
)
def test_never_forgets_a_demo_that_it_has_not_removed(demo, arguments, reason):
    STATE.mkdir()
    (STATE / "provider").write_text("podman")
    code, output = demo(*arguments)
    assert code == 1
    assert reason in output
    assert (STATE / "provider").read_text() == "podman"


def test_refuses_to_remove_a_running_demo(demo):
    with command._only_one_demo():
        code, output = demo("down")
    assert code == 1
    assert "another terminal" in output


@pytest.mark.long
def test_commands_do_not_inherit_the_users_cluster_or_registry(monkeypatch):
    for name in "KUBECONFIG", "KUBERNETES_SERVICE_HOST", "HELM_KUBEAPISERVER", "REGISTRY", "PUSH":
        monkeypatch.setenv(name, "of-the-user")
    program = "import json, os; print(json.dumps(dict(os.environ)))"
    variables = json.loads(Shell({}).read(shlex.join([sys.executable, "-c", program])))
    assert variables["KUBECONFIG"] == str(KUBECONFIG.absolute())
    assert "of-the-user" not in variables.values()


@pytest.mark.long
def test_a_failed_command_stops_the_demo():
    with pytest.raises(DemoError, match="`false` failed"):
        Shell({}).run("false")


def test_a_failed_step_prints_the_pods_and_their_events(demo, monkeypatch):
    commands = []

    def run(_shell, text):
        commands.append(text)
        if text.startswith("helm install"):
            raise DemoError("timed out")

    monkeypatch.setattr(Shell, "run", run)
    monkeypatch.setattr(Shell, "read", lambda *_: "")
    monkeypatch.setattr(KindCluster, "find_problems", lambda _: [])
    monkeypatch.setattr(KindCluster, "load", lambda _, archive: archive.touch())
    assert demo("up", "--on=docker")[0] == 1
    install, pods, events = commands[-3:]
    assert (pods.split()[1:3], events.split()[1]) == (["get", "pods"], "events")

    # kind cannot run here, so at least its options have to be values of the chart.
    chart = yaml.safe_load((REPOSITORY / "charts/fedcore/values.yaml").read_text())
    paths = re.findall(r"--set (\S+)=false", install)
    assert [reduce(getitem, path.split("."), chart) for path in paths] == [True, True]


def test_the_readme_shows_the_job_of_the_demo():
    (readme,) = (page for page in pages() if page.path == "README.md")
    (job,) = (block.text for block in readme.blocks if block.language == "yaml")
    assert yaml.safe_load(job) == yaml.safe_load((REPOSITORY / "hack/demo/job.yaml").read_text())


def test_compares_versions_as_numbers():
    assert is_older("v3.9.4+gdbc6d8e", than=(3, 16))
    assert not is_older("v4.0.1", than=(3, 16))
    assert not is_older("kind v0.27.0 go1.23.6 linux/amd64", than=(0, 27))
