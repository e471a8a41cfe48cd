"""Decide whether a coordinator stays, after its job has succeeded, for sites that were away.

They get the final model and the results when they return.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.runs.continuation import RunCompleteError, RunMismatchError, check_same_run
from fedcore.runs.event_reader import find_undelivered, find_without_results

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.spec import FederatedJob


_DEFAULT_SECONDS = 30 * 86_400.0


def delivery_seconds(options: CoordinatorOptions) -> float:
    """Return how long to wait for sites that were away; 0 means not at all."""
    if options.delivery_seconds is not None:
        return options.delivery_seconds
    # A supervisor is waiting for this process to end.
    if options.termination_file is not None:
        return 0.0
    return _DEFAULT_SECONDS


def has_only_to_deliver(job: FederatedJob, options: CoordinatorOptions) -> bool:
    """Return whether the run is complete, but some sites still lack its model or its results."""
    admitted = {site.name for site in job.spec.workers.sites if not site.suspended}
    if not delivery_seconds(options) or not admitted:
        return False
    if admitted.isdisjoint(_awaited_sites(options.run_dir)):
        return False
    # `check_same_run` reports a complete run by raising `RunCompleteError`.
    try:
        check_same_run(job, options.run_dir)
    except RunCompleteError:
        return True
    except RunMismatchError:
        return False
    return False  # the job has more rounds to train


def announce_wait(options: CoordinatorOptions) -> None:
    """Log for which sites the coordinator waits, and that it may be stopped meanwhile."""
    hint = (
        "they get the final model and the results when they return; you can stop this "
        "process, and start it again later"
    )
    sites = ", ".join(sorted(_awaited_sites(options.run_dir)))
    log_event("waiting_for_sites", sites=sites, seconds=delivery_seconds(options), message=hint)


def _awaited_sites(run_dir: Path) -> set[str]:
    return find_undelivered(run_dir) | find_without_results(run_dir)
