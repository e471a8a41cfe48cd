"""Time a small analysis at a running hub: ``python -m bench analysis ../before``.

Three sites with 2,000 made-up patients each have approved the study. The time is that of
``study.glm``, for a logistic regression with four predictors, with TLS and secure aggregation on
loopback. The control is a checkout of commit 58fa525b, whose whole command is timed in turn. It
needs one more package: ``pip install --target ../before httptools``.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import tempfile
import time
from contextlib import ExitStack, chdir
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import psutil
import yaml

from bench.figures import machine, require_kernels, spread, tell
from bench.job import FEDCORE
from fedcore import Study
from fedcore.federation.site.store.site_store import SiteStore
from fedcore.spec import API_VERSION, KIND
from tests.support.ports import free_port

_HERE = Path(__file__).parents[1]
_SITES = ("a", "b", "c")
_PARAMETERS = {"model": "logistic", "formula": "y ~ x1 + x2 + x3 + x4"}
_STUDY = {"purpose": "A made-up study.", "contact": "office@example.org"}
_CODEBOOK: dict[str, Any] = {"variables": {name: {} for name in ("y", "x1", "x2", "x3", "x4")}}
_TERMS = {
    "name": "fits",
    "dataset": "cohort",
    "sites": _SITES,
    "kinds": ["regression"],
    "jobs": 1000,
    "until": "2999-01-01",
}
_IDLE_SECONDS = 30.0


class RunningFederation:
    """A hub and its sites from one checkout. They run until ``stack`` is closed."""

    admit: tuple[str, ...] = ("admit",)
    submit: tuple[str, ...] = ("run", "--on", "hub")
    study: ClassVar[dict[str, Any]] = {**_STUDY, "codebook": _CODEBOOK, "terms": _TERMS}

    def __init__(self, checkout: Path, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.processes: dict[str, psutil.Process] = {}
        self._stack = stack
        self._environment = {**os.environ, "PYTHONPATH": str(checkout.resolve())}
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)
        address = f"https://localhost:{free_port()}"
        self.run("hub", "init", "--address", address, "--sites", ",".join(_SITES))
        for seed, site in enumerate(_SITES):
            (self.folder / site).mkdir()
            _write_table(self.folder / site / "cohort.csv", seed)
            self.run("site", "join", "../federation.invitation", site, site=site)
            self.run("site", "add-dataset", "cohort", "cohort.csv", site=site)
        replies = [f"{site}/{site}.reply" for site in _SITES]
        self.run(*self.admit, *replies)
        self._start("hub", "serve", "--page-port=0")
        for site in _SITES:
            self._start("site", "run", "--console-port=0", site=site)
        self.approve()

    def approve(self) -> None:
        """Make the running sites take part in all jobs without a question."""
        self._write_job("first")
        self.run(*self.submit, "first", "--detach")
        deadline = time.monotonic() + 300
        for site in _SITES:
            while not self._is_asking(site) and time.monotonic() < deadline:
                time.sleep(0.1)
            self.run("site", "approve", "first", "--yes", site=site)

    def _is_asking(self, site: str) -> bool:
        record = SiteStore(self.folder / site / "site").read_site()
        return record is not None and any("study" in job.needs for job in record.jobs)

    def run(self, *words: str, site: str = "") -> str:
        """Run a command of the organizer or of a site, and return its output."""
        done = subprocess.run(
            [*FEDCORE, *words],
            cwd=self.folder / site,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        if done.returncode:
            raise SystemExit(f"fedcore {' '.join(words)}: {done.stdout}{done.stderr}")
        return done.stdout

    def _start(self, *words: str, site: str = "") -> None:
        with (self.folder / site / "output.log").open("w") as log:
            process = subprocess.Popen(
                [*FEDCORE, *words],
                cwd=self.folder / site,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.terminate)
        self.processes[site or "hub"] = psutil.Process(process.pid)

    def _write_job(self, name: str) -> None:
        spec = {
            "study": self.study,
            "workers": {"replicas": len(_SITES)},
            "task": {"analysis": "regression", "dataset": "cohort", "parameters": _PARAMETERS},
        }
        job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}, "spec": spec}
        (self.folder / name).mkdir()
        (self.folder / name / "job.yaml").write_text(json.dumps(job))

    def time_job(self, name: str) -> float:
        """Return the seconds that ``study.glm`` takes. Each name has its own stored results."""
        file = self.folder / name / "study.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps(self.study))
        with chdir(self.folder):
            study = Study(file, on="hub")
            began = time.monotonic()
            fit = study.glm(_PARAMETERS["formula"], family="binomial")
            seconds = time.monotonic() - began
        if fit.nobs != 6000:
            raise SystemExit(f"the job has no complete result: {fit}")
        return seconds

    def cpu_seconds(self, name: str) -> float:
        """Return the processor time of the hub or a site, with all that it has started."""
        parent = self.processes[name]
        family = [parent, *parent.children(recursive=True)]
        return float(sum(sum(process.cpu_times()[:4]) for process in family))


class ControlFederation(RunningFederation):
    """The same, with the commands and the policy of commit 58fa525b."""

    admit = ("hub", "admit")
    submit = ("submit",)
    study = _STUDY

    def time_job(self, name: str) -> float:
        """Run the regression, and return the seconds that the command takes."""
        self._write_job(name)
        began = time.monotonic()
        output = self.run(*self.submit, name)
        seconds = time.monotonic() - began
        if "of 6000 rows at 3 sites" not in output.replace(",", ""):
            raise SystemExit(f"the job has no complete result: {output}")
        return seconds

    def approve(self) -> None:
        _approve_by_rule(self.folder, "fedcore.models.regression:task")


def _approve_by_rule(folder: Path, entrypoint: str) -> None:
    rule = {
        "name": "*",
        "approval": "none",
        "entrypoint": entrypoint,
        "parameters": _PARAMETERS,
        "limits": {"rounds": 50, "epochs": 1},
    }
    for site in _SITES:
        policy = folder / site / "site.yaml"
        policy.write_text(yaml.safe_dump(yaml.safe_load(policy.read_text()) | {"jobs": [rule]}))


def _write_table(file: Path, seed: int) -> None:
    generator = np.random.default_rng(seed)
    predictors = generator.normal(size=(2000, 4))
    risks = 1 / (1 + np.exp(-predictors @ [0.5, -0.5, 0.2, 0]))
    rows = np.c_[generator.random(2000) < risks, predictors]
    formats = ["%d"] + ["%.4f"] * 4
    np.savetxt(file, rows, fmt=formats, delimiter=",", header="y,x1,x2,x3,x4", comments="")


def _idle_percent(federation: RunningFederation) -> dict[str, float]:
    """Return the share of a core that the hub and each site use while there is no job."""
    before = {name: federation.cpu_seconds(name) for name in federation.processes}
    time.sleep(_IDLE_SECONDS)
    return {
        name: round(100 * (federation.cpu_seconds(name) - seconds) / _IDLE_SECONDS, 2)
        for name, seconds in before.items()
    }


def measure_analysis(checkout: Path, pairs: int) -> dict[str, Any]:
    """Alternate between this checkout and the control, and return the results."""
    require_kernels(checkout)
    if not (find_spec("httptools") or (checkout / "httptools").exists()):
        raise SystemExit(f"the control needs: pip install --target {checkout} httptools")
    ours: list[float] = []
    controls: list[float] = []
    with ExitStack() as stack:
        federation = RunningFederation(_HERE, stack)
        control = ControlFederation(checkout, stack)
        federation.time_job("warm-up")
        control.time_job("warm-up")
        for pair in range(pairs):
            for side, results in (federation, ours), (control, controls):
                # A person's pause, so that the sites' polls are met at any phase.
                time.sleep(random.uniform(3, 8))
                results.append(side.time_job(f"fit-{pair}"))
            tell(f"analysis {pair + 1}/{pairs}: {ours[-1]:.2f} s, control {controls[-1]:.2f} s")
        jobs = set(federation.folder.glob("hub/jobs/*"))
        repeats = [federation.time_job(f"fit-{pair}") for pair in range(pairs)]
        new_jobs = set(federation.folder.glob("hub/jobs/*")) - jobs
        idle_percent = _idle_percent(federation)
    return {
        "bench": "analysis",
        "pairs": pairs,
        **spread("analysis_s", ours, 2),
        **spread("control_s", controls, 2),
        **spread("ratio", [our / their for our, their in zip(ours, controls, strict=True)], 3),
        **spread("repeated_s", repeats, 3),
        "jobs_of_repeats": len(new_jobs),
        "idle_cpu_percent": idle_percent,
        **machine(),
    }
