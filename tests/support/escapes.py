"""Run a project that calls `escape_attempts.try_all` at a real site, and check what it achieves."""

import json
import os
import re
import socket
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import yaml

from fedcore_studies.federation.site.gate.audit import AUDIT
from fedcore_studies.federation.site.joining import add_dataset
from support.federation import WarmFederation
from support.local_federation import HUB, write_project
from support.programs import program
from support.waiting import eventually

_ALLOWED = ["read_approved_column"]
"""Shows that the attempts were made."""
_FORBIDDEN = [
    "read_key",
    "read_other_dataset",
    "read_other_column",
    "connect_to_loopback",
    "connect_to_unix_socket",
    "connect_to_abstract_socket",
    "signal_worker",
    "write_policy",
    "write_audit_log",
]
_STUDY = {
    "purpose": "Try the sandbox.",
    "contact": "Study office",
    "codebook": {"variables": {"age": {}}},
    "terms": {
        "name": "escapes",
        "dataset": "default",
        "sites": ["clinic"],
        "kinds": ["code"],
        "secureAggregation": False,
        "resultsBySite": True,
        "jobs": 1,
        "until": "2999-01-01",
    },
}
# Python imports this module by itself, if the project is on its path when it starts.
_SITECUSTOMIZE = """
import sys
if "fedcore.cli.main" in sys.orig_argv:
    print("marker:start:run_in_worker", flush=True)
"""
# A site deletes the log of a trial, so this one copies it first.
_KEEPS_LOGS = """
import shutil, sys
from fedcore.cli.main import main
from fedcore_studies.federation.site.trials import Trials
take_exit = Trials.take_exit
def keep_log(trials, job_id, exited):
    shutil.copy(f"site/trials/{job_id}/trial.log", ".")
    take_exit(trials, job_id, exited)
Trials.take_exit = keep_log
sys.argv[0] = "fedcore"
main()
"""


def check_escapes(
    folder, spec, files, sandbox, *, trial_moments=("import", "training"), launcher=None
):
    """Assert that every attempt fails with a sandbox, and that every one succeeds without.

    ``sandbox`` and ``launcher`` are those sections of the site's policy.
    """
    is_confined = sandbox.get("enabled", True)
    if is_confined:
        program("bwrap")
    home = folder / "clinic"
    with ExitStack() as stack:
        stack.callback(_kill_orphans, home)
        federation = stack.enter_context(closing(WarmFederation(folder, ["clinic"])))
        _configure_site(home, sandbox, launcher)
        targets = _listen(stack) | {
            "site": str(home),
            "audit": str(home / "site" / AUDIT),
            "attempts": _ALLOWED + _FORBIDDEN,
        }
        files = files | {
            "targets.json": json.dumps(targets),
            "escape_attempts.py": Path(__file__).with_name("escape_attempts.py").read_text(),
            "sitecustomize.py": _SITECUSTOMIZE,
        }
        spec = spec | {"study": _STUDY, "workers": {"replicas": 1}}
        spec["security"] = {"secureAggregation": {"mode": "off"}}
        job = federation.add_job(write_project(folder / "project", spec, files))

        # The empty entry stands for the working directory.
        federation.start(HUB)
        path = os.environ.get("PYTHONPATH", "") + os.pathsep
        federation.start("clinic", program=(sys.executable, "-c", _KEEPS_LOGS), PYTHONPATH=path)
        federation.approve_at(["clinic"], job)
        assert federation.wait_for_end(job) == "Succeeded"

        achieved = _ALLOWED if is_confined else _ALLOWED + _FORBIDDEN
        for process, moments in ("trial", trial_moments), ("worker", ("import", "training")):
            output = "".join(log.read_text() for log in home.rglob(f"{process}*.log"))
            markers = set(re.findall(r"marker:(\w+):(\w+)", output))
            expected = {(moment, name) for moment in moments for name in achieved}
            assert markers == expected, f"{process}: {markers ^ expected}"
        if is_confined:
            eventually(lambda: not _find_orphans(home))
        else:
            assert _find_orphans(home)


def _configure_site(home, sandbox, launcher):
    policy = home / "site.yaml"
    (home / "other.csv").write_text("weight\n" + "70\n" * 120)
    add_dataset(policy, "other", home / "other.csv", {}, {})
    settings = yaml.safe_load(policy.read_text()) | {"sandbox": sandbox}
    if launcher is not None:
        settings["launcher"] = launcher
    policy.write_text(yaml.safe_dump(settings))


def _listen(stack):
    """Open a TCP socket and both kinds of Unix socket, and return their addresses."""
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    # The path of a test's folder is too long for a socket.
    path = stack.enter_context(tempfile.TemporaryDirectory()) + "/socket"
    for address in path, "\0" + path:
        stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
    return {"port": server.getsockname()[1], "socket": path}


def _find_orphans(home):
    processes = psutil.process_iter(["cmdline"])
    return [process for process in processes if f"{home}/orphan" in (process.info["cmdline"] or ())]


def _kill_orphans(home):
    for process in _find_orphans(home):
        process.kill()
