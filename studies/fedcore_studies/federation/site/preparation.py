"""Read a site's tables for the agent. A large one takes long, so this runs on a thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.client.exit_status import PublicCause
from fedcore.worker.diagnosis import list_origins
from fedcore_studies.analyses.errors import DataRuleError
from fedcore_studies.federation.site.agent.observation import (
    DataPrepared,
    PreparationFailed,
    TrialEnded,
)
from fedcore_studies.federation.site.pauses import PauseReason, find_storage_error
from fedcore_studies.federation.site.records import JobData, TrialOutcome
from fedcore_studies.federation.site.verdicts import Finding, list_mismatches

if TYPE_CHECKING:
    from fedcore_studies.federation.site.agent.plan import DataRequest, TableCheck
    from fedcore_studies.federation.site.frozen_data import DataVault


def prepare_data(vault: DataVault, request: DataRequest) -> DataPrepared | PreparationFailed:
    """Copy a job's table unless its study has a copy, and identify the job's people."""
    offer = request.job.offer
    study_id = request.job.study_id
    use = request.use
    data = JobData(subject=request.subject, after=request.after)
    has_drifted = False
    try:
        if request.frozen is not None and request.frozen.path.exists():
            data.frozen = request.frozen
        else:
            data.frozen = vault.freeze(study_id, use.dataset, offer.study.codebook)
            # The study's copy was gone, and the new one may not have the same rows.
            if request.frozen is not None:
                has_drifted = vault.has_changed(study_id, use.dataset, request.frozen)
        if data.frozen is not None:
            data.people = vault.identify(
                use.name, use.dataset, data.frozen, offer.entrypoint, offer.parameters
            )
    except Exception as error:  # noqa: BLE001 - it evaluates the hub's subset, and other jobs wait for it
        # A fault of the site's storage is retried. Anything else is a problem with the data.
        fault = find_storage_error(list_origins(error), vault.folder)
        if fault is not None:
            reason = PauseReason.of_write(fault, vault.folder, PublicCause.STATE)
            return PreparationFailed(request.job.id, reason)
        data.problem = printable(str(error) or repr(error))
        if isinstance(error.__cause__, DataRuleError):
            data.mismatches = list_mismatches(error.__cause__)
            data.cause = error.__cause__.rule.format(error.__cause__.variable)
    return DataPrepared(request.job.id, request, data, has_drifted)


def check_table(vault: DataVault, check: TableCheck) -> TrialEnded:
    """Build a study's cohort in memory, and count its rows and its people."""
    request = check.request
    codebook = check.codebook
    outcome = TrialOutcome(state="passed", subject=check.subject)
    if codebook is None:
        return TrialEnded(request.id, outcome)
    try:
        cohort = vault.build_cohort(request.study_id, check.use.dataset, codebook)
        outcome.account = cohort.list_counts(codebook)
        outcome.samples = cohort.table.height if cohort.ids is None else cohort.ids.n_unique()
    except Exception as error:  # noqa: BLE001 - it evaluates the hub's codebook, and jobs wait for it
        unreadable = Finding(
            problem=f"The table cannot be used: {printable(str(error))}",
            remedy="Ask your administrator to check the dataset's path and its export.",
        )
        outcome.state = "failed"
        outcome.errors = list_mismatches(error) or (unreadable,)
        if isinstance(error, DataRuleError):
            outcome.cause = error.rule.format(error.variable)
    return TrialEnded(request.id, outcome)
