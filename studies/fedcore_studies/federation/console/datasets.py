"""What the Datasets page shows."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.errors import AccountingError

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore_studies.federation.site.policy_datasets import PrivacyCeiling


def read_spent(state_dir: Path, name: str, budget: PrivacyCeiling) -> float | AccountingError:
    """Return the epsilon of all jobs on a dataset so far, or why it is unknown."""
    ledger = budget.locate_ledger(name, state_dir)
    # A volume that is not mounted must not pass for an unspent budget.
    if ledger.parent.is_dir() and not ledger.exists():
        return 0.0
    try:
        return compute_epsilon(read_ledger(GuardedPath.locate(ledger, state_dir)), budget.delta)
    except AccountingError as error:
        return error
