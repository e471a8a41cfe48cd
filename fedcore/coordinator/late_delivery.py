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


def has_only_to_deliver(job: FederatedJob, options: CoordinatorOptions) -> bool:
    """Return whether the run is complete, but some sites still lack its model or its results."""
    admitted = {site.name for site in job.spec.workers.sites if not site.suspended}
    if not options.delivery_seconds or not admitted:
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
    """Log for which sites the coordinator waits."""
    sites = ", ".join(sorted(_awaited_sites(options.run_dir)))
    log_event("waiting_for_sites", sites=sites, seconds=options.delivery_seconds)


def _awaited_sites(run_dir: Path) -> set[str]:
    return find_undelivered(run_dir) | find_without_results(run_dir)
