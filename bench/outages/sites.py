"""What two failures cost a hub and three masked sites, in real time and with default settings.

Each site trains one round with Lightning. The first loses its link for 12 minutes of a round of 25,
and finishes its training meanwhile. The second is killed shortly before its third checkpoint.
"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import yaml

from bench.harness.figures import tell
from bench.harness.job import SECURE, temporary_folder
from bench.outages.federation import Link
from tests.support.local_federation import HUB, LocalFederation, write_project

_CUT_OFF, _KILLED, _UNDISTURBED = _SITES = ("a", "b", "c")
_STEPS = 120
"""One for each row of a site's table."""
_STEP_OF_CUT = 72
_STEP_OF_KILL = 70
_OUTAGE_SHARE = 12 / 25
_SPARE_SECONDS = 900


class Outcome(NamedTuple):
    """What has become of a job."""

    repeated_steps: int
    model: bytes
    seconds: float


def measure_site_outages(minutes: float) -> dict[str, Any]:
    """Return the minutes of training that were repeated, and whether the model has changed."""
    control = _run(0.0, has_failures=False)
    outcome = _run(60 * minutes, has_failures=True)
    return {
        "repeated_minutes": round(outcome.repeated_steps * minutes / _STEPS, 2),
        "same_model": outcome.model == control.model,
        "round_minutes": minutes,
        "job_minutes": round(outcome.seconds / 60, 1),
    }


def _run(round_seconds: float, *, has_failures: bool) -> Outcome:
    """Run the job at a new hub."""
    script = {"path": "train.py", "args": ["{data}", str(round_seconds / _STEPS)]}
    spec = {"task": {"script": script}, "workers": {"replicas": len(_SITES)}, **SECURE}
    files = {"train.py": Path(__file__).with_name("train_lightning.py").read_text("utf-8")}
    with (
        temporary_folder() as folder,
        closing(LocalFederation(folder, _SITES)) as federation,
        closing(_insert_link(folder / _CUT_OFF / "site.yaml")) as link,
    ):
        job = federation.add_job(write_project(folder / "job", spec, files))
        for name in HUB, *_SITES:
            federation.start(name)

        began = time.monotonic()
        undecided = list(_SITES)
        will_cut = will_kill = has_failures
        while (delivered := federation.delivered(_UNDISTURBED, job)) is None:
            if time.monotonic() - began > 3 * round_seconds + _SPARE_SECONDS:
                raise SystemExit(f"the job does not end: {job.current_status()}")
            undecided = [site for site in undecided if not federation.approve(site, job)]
            if will_cut and _count_steps(federation, _CUT_OFF) >= _STEP_OF_CUT:
                will_cut = False
                link.cut(_OUTAGE_SHARE * round_seconds)
                tell(f"site-outages: the link of {_CUT_OFF} is down")
            if will_kill and _count_steps(federation, _KILLED) >= _STEP_OF_KILL:
                will_kill = False
                federation.kill(_KILLED)
                federation.start(_KILLED)
                tell(f"site-outages: {_KILLED} was killed")
            time.sleep(0.5)

        taken = [_count_steps(federation, site) for site in _SITES]
        tell(f"site-outages: the sites have taken {taken} steps")
        model = (delivered / "model.safetensors").read_bytes()
        return Outcome(sum(taken) - len(_SITES) * _STEPS, model, time.monotonic() - began)


def _insert_link(policy_file: Path) -> Link:
    """Make a site reach its hub through a link that can be cut."""
    policy = yaml.safe_load(policy_file.read_text("utf-8"))
    hub = policy["hubs"][0]
    link = Link(urlsplit(hub["url"]).port or 0)
    hub["url"] = f"https://127.0.0.1:{link.port}"
    policy_file.write_text(yaml.safe_dump(policy), "utf-8")
    return link


def _count_steps(federation: LocalFederation, site: str) -> int:
    logs = federation.steward(site).state_dir.glob("*/worker*.log")
    return sum(log.read_text("utf-8").count("took a step") for log in logs)
