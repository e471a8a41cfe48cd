"""From a folder to a running strategy without a cluster: submit's objects, the operator's pod, and
the command of its container.
"""

import base64
import json
import os
import socket
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from fedcore.cli.init import init
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.kubernetes.submit import prepare
from fedcore_operator.resources.pods import coordinator_pod, resolve_images
from support.messenger import Transcript
from support.operator_objects import SETTINGS, make_job
from support.private_index import CANARY, CREDENTIALS, PrivateHandler
from support.tls import certificate_files
from support.wheels import wheel

pytestmark = pytest.mark.long

LOOK = """
import json, os, numpy
with open("written", "x") as file:
    print(os.environ, file=file)
try:
    import ours
except ImportError:
    ours = None
print(json.dumps({"cwd": os.getcwd(), "job_dir": os.environ["FEDCORE_JOB_DIR"], "ours": ours and ours.VERSION, "numpy": numpy.__file__}))
os._exit(0)
"""  # noqa: E501


@pytest.fixture
def start(tmp_path):
    """Ship a project with these requirements, and run the strategy's container.

    Return exit code, output and termination message.
    """
    init("mine", tmp_path, "numpy")
    (tmp_path / "mine/task.py").write_text(LOOK)

    def start(requirements, index="", change=bytes, secret=None):
        (tmp_path / "mine/requirements.txt").write_text(requirements)
        request = RunRequest(tmp_path / "mine", (("spec.strategy.entrypoint", "task:Median"),))
        submission = prepare(request, lambda _: [], Transcript())
        job = make_job(submission.job["spec"])
        settings = SETTINGS.model_copy(
            update={"project_index": index, "project_index_secret": "package-index"}
        )
        pod = coordinator_pod(job, settings, resolve_images(job, settings), 1, "{}")["spec"]
        (container,) = pod["initContainers"]
        volumes = {one["name"]: one for one in pod["volumes"]}
        words = [*container["command"][1:], "--socket=socket"]  # the path of a socket must be short
        data = {one["metadata"]["name"]: one["binaryData"] for one in submission.config_maps}
        for mount in container["volumeMounts"]:
            folder = tmp_path / mount["name"]
            folder.mkdir(exist_ok=True)
            words = [word.replace(f"={mount['mountPath']}", f"={folder}") for word in words]
            for source in volumes[mount["name"]].get("projected", {}).get("sources", ()):
                (item,) = source["configMap"]["items"]
                (folder / item["path"]).write_bytes(
                    change(base64.b64decode(data[source["configMap"]["name"]][item["key"]]))
                )
        end = tmp_path / "termination"
        environment = {
            **os.environ,
            "FEDCORE_TERMINATION_FILE": str(end),
            "PYTHONUNBUFFERED": "1",
            "no_proxy": "*",
        }
        keys = {
            one["name"]: one["valueFrom"]["secretKeyRef"]["key"]
            for one in container["env"]
            if "secretKeyRef" in one.get("valueFrom", ())
        }
        environment |= {name: secret[key] for name, key in keys.items() if key in (secret or ())}
        done = subprocess.run(
            [sys.executable, "-m", "fedcore.cli.main", *words],
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        print(done.stderr)
        return (
            done.returncode,
            done.stdout and json.loads(done.stdout),
            json.loads(end.read_text()) if end.exists() else None,
        )

    return start


@pytest.fixture
def index(tmp_path, request):
    """URL of an index with two versions of ``ours``; the second needs a numpy that FedCore cannot
    work with.
    """
    for name, content in (
        wheel("ours", "1.0", ["numpy"]),
        wheel("ours", "2.0", ["numpy<1"]),
        wheel("numpy", "0.9"),
    ):
        folder = tmp_path / "simple" / name.partition("-")[0]
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    handler = getattr(request, "param", SimpleHTTPRequestHandler)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(handler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/simple"
        server.shutdown()


def test_each_start_runs_in_a_fresh_writable_copy_and_needs_no_index_for_what_the_image_has(
    start, tmp_path
):
    copy = str(tmp_path / "fedcore-project-strategy/project")
    for _ in range(2):
        code, seen, _ = start("numpy>=1.24")
        assert (code, seen["cwd"], seen["job_dir"]) == (0, copy, copy)
    assert not (tmp_path / "fedcore-project-strategy/venv").exists()


def test_changed_files_do_not_run(start):
    code, seen, end = start("", change=lambda part: part + b"\0")
    assert (code, seen, end["reason"]) == (2, "", "InvalidProject")
    assert "digest" in end["message"]


def test_without_an_index_a_missing_package_is_refused_with_advice(start):
    code, seen, end = start("numpy\nours>=1")
    assert (code, seen, end["reason"]) == (2, "", "InvalidProject")
    assert end["message"].endswith("build an image with ours>=1")


def test_missing_packages_come_from_the_index_and_keep_fedcore_working(start, index):
    code, seen, _ = start("ours", index)
    assert (code, seen["ours"], seen["numpy"]) == (0, "1.0", sys.modules["numpy"].__file__)


@pytest.mark.parametrize("index", [PrivateHandler], indirect=True)
@pytest.mark.parametrize(
    ("secret", "problem"),
    [
        pytest.param(
            {**CREDENTIALS, "password": f"{CREDENTIALS['password']}\n"}, "", id="valid, from a file"
        ),
        pytest.param(
            {**CREDENTIALS, "password": CANARY}, "refuses the credentials (HTTP 401)", id="expired"
        ),
        pytest.param(None, "needs credentials (HTTP 401)", id="missing"),
    ],
)
def test_the_password_of_the_index_is_in_no_log_file_or_variable_of_the_project(
    start, index, tmp_path, capsys, secret, problem
):
    code, seen, end = start("ours", index, secret=secret)
    if problem:
        assert (code, end["reason"]) == (1, "InstallFailed")
        assert problem in end["message"]
    else:
        assert (code, seen["ours"]) == (0, "1.0")
    assert CANARY not in "".join(capsys.readouterr())
    files = [path for path in tmp_path.rglob("*") if path.is_file() and not path.is_symlink()]
    assert [path for path in files if CANARY.encode() in path.read_bytes()] == []


@pytest.mark.long
def test_a_failed_installation_is_retried_and_says_why(start, index):
    code, _, end = start("ours>=3", index)
    assert (code, end["reason"]) == (1, "InstallFailed")
    assert "ours>=3" in end["message"]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        code, _, end = start("ours", f"http://127.0.0.1:{closed.getsockname()[1]}/simple")
    assert (code, end["message"]) == (
        1,
        "pip cannot install the requirements: the package index does not answer",
    )


@pytest.mark.long
@pytest.mark.usefixtures("index")
def test_an_index_may_have_a_private_authority(start, tmp_path):
    files = certificate_files(tmp_path / "tls")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.socket = files.serving.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        url = f"https://localhost:{server.server_port}/simple"
        _, _, end = start("ours", url)
        code, seen, _ = start("ours", url, secret={"ca.crt": files.ca.read_text()})
        server.shutdown()
    assert "add its CA as ca.crt" in end["message"]
    assert (code, seen["ours"]) == (0, "1.0")
