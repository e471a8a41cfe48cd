"""`make demo` on the test cluster: interrupted, run again, looked at, and removed."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from statistics import median
from urllib.request import urlopen

import psutil
import pytest

from hack.demo.clusters import NAME
from hack.demo.port_forward import forwarding, is_answering
from hack.demo.shell import STATE
from support.programs import leave_out
from support.prometheus import Prometheus
from support.waiting import eventually
from tests.cluster import commands, images
from tests.cluster.demo import DemoTestCluster
from tests.cluster.places import REPOSITORY, cache
from tests.cluster.slots import KEPT_SLOT, leftovers
from tests.dashboards.pictures import draw_demo, open_shell, read_time_range
from tests.dashboards.queries import load, queries, values

pytestmark = [pytest.mark.e2e, pytest.mark.long]

MAKE = ("make", f"PYTHON={sys.executable}")
UP = (*MAKE, "demo", "ON=test-cluster")
DOWN = (*MAKE, "demo-down")
STREAMS = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
USERS_KUBECONFIG = "current-context: production\n"


@pytest.fixture
def environment(tmp_path, monkeypatch):
    """The variables of a user whose kubectl and Helm point elsewhere."""
    monkeypatch.chdir(REPOSITORY)
    if problems := DemoTestCluster().find_problems():
        leave_out(problems[0])
    if STATE.exists() or leftovers(KEPT_SLOT):
        leave_out("`make demo` or `make cluster` is in use")
    home = tmp_path / "home"
    (home / ".kube").mkdir(parents=True)
    (home / ".kube/config").write_text(USERS_KUBECONFIG)
    variables = {
        "PIP_CONFIG_FILE": str(Path.home() / ".config/pip/pip.conf"),
        **os.environ,
        "HOME": str(home),
        "FEDCORE_CACHE": str(cache().parent),
        "HELM_KUBECONTEXT": "production",
        "REGISTRY": "registry.example.com",
    }
    yield variables
    subprocess.run(DOWN, env=variables, check=True)


def interrupt_demo(environment, at):
    """Start the demo, press Ctrl-C when it prints a text, and return what it prints after that."""
    with subprocess.Popen(UP, env=environment, text=True, process_group=0, **STREAMS) as make:
        for line in make.stdout:
            print(line, end="")
            if at in line:
                break
        os.killpg(make.pid, signal.SIGINT)
        return make.stdout.read()


def read_panel(title, reference):
    """Return the series of one query of the run's dashboard, over the time of the job."""
    shell = open_shell()
    start, end = read_time_range(shell)
    variables = values(federatedjob="demo", span_seconds=int(end - start))
    (query,) = (
        query
        for query in queries(load("fedcore-run"), variables)
        if (query.title, query.ref) == (title, reference)
    )
    with forwarding(shell, "prometheus", 9090) as port:
        return Prometheus(port, None).query_range(query.expr, start, end, step=1)


def test_the_demo_starts_over_shows_its_story_and_leaves_nothing(environment, tmp_path):
    output = interrupt_demo(environment, at="Watch the job at")
    assert "`make demo` starts over" in output
    assert "Traceback" not in output

    done = subprocess.run(UP, env=environment, text=True, **STREAMS)
    print(done.stdout)
    assert done.returncode == 0
    introduction, _, _ = (REPOSITORY / "README.md").read_text().partition("\n## ")
    for line in introduction.splitlines():
        if line.startswith("$ "):
            assert line in done.stdout
    status = json.loads(open_shell().read("kubectl get fj demo --output json"))["status"]
    assert float(status["progress"]["accuracy"]) > 0.93
    assert status["workers"]["disruptions"] == 1

    # The dashboard has data, and shows the slow worker and the lost pod.
    drawn = draw_demo(tmp_path)["fedcore-run-dark.png"]
    assert drawn.complete, drawn
    epochs = {labels["worker"]: median(series) for labels, series in read_panel("Least work", "A")}
    assert epochs["worker-3"] < epochs["worker-0"] / 2
    [(_, restarted)] = read_panel("Quorum", "E")
    assert (min(restarted), max(restarted)) == (0, 1)

    # Prometheus evaluates the rules, and a forward that dies is replaced on the same port.
    with forwarding(open_shell(), "prometheus", 9090) as port:
        (kubectl,) = [one for one in psutil.Process().children() if "port-forward" in one.cmdline()]
        kubectl.kill()
        eventually(lambda: not kubectl.is_running() and is_answering(port))
        with urlopen(f"http://localhost:{port}/api/v1/rules") as reply:
            rules = [
                rule for group in json.load(reply)["data"]["groups"] for rule in group["rules"]
            ]
    assert {rule["health"] for rule in rules} == {"ok"}
    assert [rule["state"] for rule in rules if rule["name"] == "FedCoreOperatorDown"] == [
        "inactive"
    ]

    subprocess.run(DOWN, env=environment, check=True)
    assert not STATE.exists()
    assert leftovers(KEPT_SLOT) == []
    assert list(REPOSITORY.glob(f"build/*{NAME}*")) == []
    assert str(cache()) not in Path("/proc/mounts").read_text()
    with images.storage() as buildah:
        assert NAME not in commands.run([*buildah, "images"])
    users_files = [path for path in Path(environment["HOME"]).rglob("*") if path.is_file()]
    assert users_files == [tmp_path / "home/.kube/config"]
    assert users_files[0].read_text() == USERS_KUBECONFIG
