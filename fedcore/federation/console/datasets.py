"""What the Datasets page shows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.errors import AccountingError
from fedcore.privacy.ledger import read_ledger

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.federation.console.request import JobRequest
    from fedcore.federation.site.policy_datasets import SiteDataset


@dataclass(frozen=True, slots=True)
class DatasetUsage:
    """A dataset, and what it has been used for."""

    name: str
    dataset: SiteDataset
    jobs: list[JobRequest]
    spent: float
    """Epsilon of all jobs so far, if it has a privacy budget."""
    problem: str
    """Why ``spent`` is unknown."""


def read_usage(
    state_dir: Path, name: str, dataset: SiteDataset, requests: Sequence[JobRequest]
) -> DatasetUsage:
    """Return the jobs that have run on a dataset, and the privacy budget already spent."""
    jobs = [one for one in requests if one.job.started_at is not None and name in _datasets_of(one)]
    spent, problem = 0.0, ""
    if dataset.privacy is not None:
        ledger = dataset.privacy.ledger or state_dir / f"{name}.ledger"
        try:
            # A volume that is not mounted must not pass for an unspent budget.
            if ledger.exists() or not ledger.parent.is_dir():
                spent = compute_epsilon(
                    read_ledger(GuardedPath.locate(ledger, state_dir)), dataset.privacy.delta
                )
        except AccountingError as error:
            problem = str(error)
    return DatasetUsage(name, dataset, jobs, spent, problem)


def _datasets_of(request: JobRequest) -> set[str | None]:
    return {request.job.use.name if request.job.use else None}
