"""The processes of ``fedcore run`` come from a fork server.

A task cannot tell them from new interpreters.
"""

from __future__ import annotations

import json
import os
import subprocess

import psutil
import pytest

from fedcore.supervision.processes import COMMAND
from support.limits import HANG_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.linux]

HAS_GPU = any(map(os.path.exists, ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")))
PROBE = """
import atexit, json, multiprocessing, os, random, signal, sys, threading
FIRST
SHARED = "torch" in sys.modules
import numpy as np
IMPORTS
from steps_task import Steps

FILES = [os.readlink(entry.path) for entry in os.scandir("/proc/self/fd")]


def task(context):
    global unclosed
    unclosed = open(f"unclosed-{context.index}", "w")
    unclosed.write("written")
    atexit.register(print, "at exit")
    threading.Thread(target=lambda: (threading.main_thread().join(), print("in a thread"))).start()
    seen = {
        "shared": SHARED,
        "files": FILES,
        "title": open("/proc/self/cmdline").read().replace("\\0", " "),
        "same": {
            "stdin": sys.stdin.read(),
            "streams": [(one.name, one.mode, one.encoding, one.write_through) for one in (sys.stdout, sys.stderr)],
            "start method": multiprocessing.get_start_method(),
            "redirected": sys.stdout is not sys.__stdout__,
            "own group": os.getpgrp() == os.getpid(),
            "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
            "variables": sorted(name for name in os.environ if name.startswith(("FEDCORE", "OMP", "PYTHON"))),
            "path": sys.path,
        },
    }

    class Drawing(Steps):
        def train(self, weights, work):
            seen["drawn"] = [random.random(), np.random.random(), np.random.default_rng().random(), *MORE]
            with open(f"seen-{context.index}.json", "w") as file:
                json.dump(seen, file)
            return super().train(weights, work)

    return Drawing(context.index)
"""  # noqa: E501


@pytest.fixture
def runs(runs):
    runs.cold = True
    return runs


def probe(runs, *arguments, first="", imports="", more="[]"):
    """Run two workers, and return what each has seen."""
    (runs.folder / "probe.py").write_text(
        PROBE.replace("FIRST", first).replace("IMPORTS", imports).replace("MORE", more)
    )
    done = runs.run(
        "--workers=2", "--rounds=1", "--set=spec.task.entrypoint=probe:task", *arguments
    )
    assert done.exit_code == 0, done.stderr
    assert "Warning" not in done.stderr
    for index in range(2):
        assert (runs.folder / f"unclosed-{index}").read_text() == "written"
        log = (done.run_dir / f"logs/worker-{index}.log").read_text().splitlines()
        # The runner sends SIGTERM to a worker that is slow to exit, which the worker logs.
        assert [line for line in log if " drain " not in line][-2:] == ["in a thread", "at exit"]
    one, other = (
        json.loads((runs.folder / f"seen-{index}.json").read_text()) for index in range(2)
    )
    assert not set(one["drawn"]) & set(other["drawn"])
    return one, other


@pytest.mark.long
def test_a_fork_is_like_a_new_interpreter_and_has_no_file_of_the_runner(runs):
    _, forked = probe(runs)
    runs.run_dir.rename(runs.folder / "forked")
    _, new = probe(runs, "--no-fork")
    assert forked["title"].startswith("fedcore worker --coordinator")
    assert " -m fedcore.cli.main worker " in new["title"]
    assert forked["same"] == new["same"]
    assert not [
        name for name in forked["files"] if "runner.lock" in name or name.startswith("socket:")
    ]


def test_workers_share_pytorch_but_not_its_random_numbers(runs):
    seen = probe(runs, imports="import torch", more="[torch.rand(()).item()]")
    assert [one["shared"] for one in seen] == [not HAS_GPU] * 2


def test_a_task_that_sets_a_variable_for_pytorch_imports_it_itself(runs):
    seen = probe(
        runs, first="os.environ['TORCH_SHOW_CPP_STACKTRACES'] = '0'", imports="import torch"
    )
    assert [one["shared"] for one in seen] == [False, False]


def test_a_library_that_cannot_be_imported_is_named_by_the_check(runs):
    (runs.folder / "site").mkdir()
    (runs.folder / "site/torch.py").write_text("raise OSError('libcudnn.so is missing')\n")
    (runs.folder / "steps_task.py").write_text("import torch\n")
    runs.environment["PYTHONPATH"] = str(runs.folder / "site")
    done = runs.run()
    assert done.exit_code == 2
    assert "raised OSError: libcudnn.so is missing" in done.stderr


def test_a_module_beside_the_job_is_not_hidden_by_one_that_the_runner_has_imported(runs):
    # The coordinator imports timeit, through prometheus_client. A worker does not.
    (runs.folder / "timeit.py").write_text("from steps_task import task\n")
    done = runs.run("--rounds=1", "--workers=1", "--set=spec.task.entrypoint=timeit:task")
    assert done.exit_code == 0, done.stderr


def test_a_run_needs_no_stdin(runs):
    command = [
        "sh",
        "-c",
        'exec "$@" <&-',
        "sh",
        *COMMAND,
        "run",
        "job.yaml",
        "--rounds=1",
        "--workers=1",
        "--no-report",
    ]
    done = subprocess.run(
        command, cwd=runs.folder, capture_output=True, text=True, timeout=HANG_SECONDS
    )
    assert done.returncode == 0, done.stderr


def test_sigterm_to_the_fork_server_too_lets_the_workers_drain(runs):
    """systemd signals every process.

    If that ended the fork server, the runner would take all its processes for dead.
    """
    process = runs.start("--rounds=1000", "--workers=1")
    runs.wait_for(process, "round_closed")
    for one in [psutil.Process(process.pid), *psutil.Process(process.pid).children()]:
        one.terminate()
    assert runs.finish(process).exit_code == 130
    assert "worker_ended" in (runs.run_dir / "logs/worker-0.log").read_text()


def test_a_run_works_where_the_fork_server_cannot_listen(runs):
    (runs.folder / ("long" * 30)).mkdir()
    runs.environment["TMPDIR"] = str(runs.folder / ("long" * 30))
    done = runs.run("--rounds=1", "--workers=1")
    assert done.exit_code == 0, done.stderr
