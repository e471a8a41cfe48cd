"""Show where a round of a script with AdamW spends its time: ``python -m bench timeline``.

The coordinator and each site have a slow disk, and each site has a long link. To stand for a large
job, shrink its model, its training and its interval of checkpoints by one factor. A round lasts
from one commit to the next, and the figures are means over the sites and the measured rounds.
"""

from __future__ import annotations

import contextlib
from statistics import mean
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.emulation.job import EmulatedJob, EmulatedSite, start_job
from bench.emulation.namespaces import enter_namespaces
from bench.emulation.workload import WARM_UP_ROUNDS
from bench.harness.memory_limit import limiting_memory
from fedcore.protocol.events import CheckpointWritten

if TYPE_CHECKING:
    from bench.disks.hardware import Hardware
    from bench.emulation.comparison import Comparison, Figures
    from bench.emulation.workload import Workload


class ScriptTimes(NamedTuple):
    """How long the script evaluates, and how often it saves a checkpoint."""

    evaluate_s: float
    checkpoint_s: int


class _RoundPhases(NamedTuple):
    """The seconds of a round at one site, in their order. They add up to the round."""

    download_and_load_s: float
    """From the previous commit to the first step, without the evaluation."""
    evaluation_s: float
    steps_s: float
    between_steps_s: float
    """Mostly checkpoints."""
    save_and_upload_s: float
    """From the last step until the site's update is accepted."""
    wait_for_others_s: float
    sum_and_commit_s: float


def measure_timeline(
    workload: Workload, script: ScriptTimes, hardware: Hardware, comparison: Comparison
) -> dict[str, Any]:
    """Return the phases of a round, and the time in which a site neither trains nor evaluates."""
    enter_namespaces(*hardware.needs)
    compared = ["idle_s", "round_s"]
    figures = comparison.measure(lambda: _run(workload, script, hardware), compared)
    return workload._asdict() | script._asdict() | hardware._asdict() | figures


def script_job(workload: Workload, script: ScriptTimes) -> dict[str, Any]:
    """Return the spec of a job that runs the script."""
    spec = workload.spec()
    arguments = [str(value) for value in (workload.mb, workload.train_s, script.evaluate_s)]
    spec["task"] = {
        "script": {"path": "adamw_script.py", "args": arguments},
        "checkpointSeconds": script.checkpoint_s,
    }
    del spec["evaluation"]  # by default, each round evaluates
    return spec


def _run(workload: Workload, script: ScriptTimes, hardware: Hardware) -> Figures:
    with contextlib.ExitStack() as stack:
        coordinator_disk = stack.enter_context(hardware.coordinator_disk(workload))
        disks = [stack.enter_context(hardware.site_disk(workload)) for _ in range(workload.sites)]
        job = stack.enter_context(
            start_job(
                script_job(workload, script),
                links=stack.enter_context(hardware.links(workload)),
                coordinator_volume=coordinator_disk.path,
                coordinator_launcher=stack.enter_context(limiting_memory(hardware.limit_mb)),
                site_volumes=[disk.path for disk in disks],
            )
        )

        # Watch the sites' disks while the job runs.
        peak_bytes = 0
        written_at_commit: dict[int, float] = {}
        for event in job.follow(workload.last_round):
            peak_bytes = max(peak_bytes, *(disk.used_bytes() for disk in disks))
            if isinstance(event, CheckpointWritten):
                written_at_commit[event.version] = mean(disk.meter.written_bytes for disk in disks)

        rounds = workload.measured_rounds
        timelines = [_phases_of(job, site, number) for site in job.sites for number in rounds]

    phases = _RoundPhases(*(mean(seconds) for seconds in zip(*timelines, strict=True)))
    round_seconds = job.round_seconds(rounds)
    idle_seconds = round_seconds - phases.steps_s - phases.evaluation_s
    written_bytes = written_at_commit[workload.last_round] - written_at_commit[WARM_UP_ROUNDS]
    return {
        "round_s": round_seconds,
        "idle_s": idle_seconds,
        "idle_share": idle_seconds / round_seconds,
        **phases._asdict(),
        "site_written_models": written_bytes / len(rounds) / workload.model_bytes,
        "site_peak_space_models": peak_bytes / workload.model_bytes,
    }


def _phases_of(job: EmulatedJob, site: EmulatedSite, round_number: int) -> _RoundPhases:
    # The moments that divide the round.
    steps = site.training(round_number)
    previous_commit = job.committed_at(round_number - 1)
    training_began = steps[0].began
    training_ended = steps[-1].ended
    own_upload = job.uploaded_at(round_number, site)
    last_upload = job.last_uploaded_at(round_number)
    commit = job.committed_at(round_number)

    # A site evaluates the model that it has received, before it trains it.
    previous_training_ended = site.training(round_number - 1)[-1].ended
    evaluation_seconds = sum(
        mark.seconds
        for mark in site.marks("evaluate")
        if previous_training_ended <= mark.began < training_began
    )
    step_seconds = sum(step.seconds for step in steps)
    return _RoundPhases(
        download_and_load_s=training_began - previous_commit - evaluation_seconds,
        evaluation_s=evaluation_seconds,
        steps_s=step_seconds,
        between_steps_s=training_ended - training_began - step_seconds,
        save_and_upload_s=own_upload - training_ended,
        wait_for_others_s=last_upload - own_upload,
        sum_and_commit_s=commit - last_upload,
    )
