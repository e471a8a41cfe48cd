"""The worker's side of differential privacy: it calibrates the noise, charges each round, and
declines a round that would overspend.

The coordinator is trusted with none of this. Whatever budget it announces, the data owner's ceiling
applies.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore.privacy.accounting import GaussianSteps, calibrate_noise, compute_epsilon
from fedcore.privacy.errors import AccountingError
from fedcore.privacy.ledger import Charge, open_ledger
from fedcore.privacy.metrics import ROC_AUC, noisy_metrics
from fedcore.privacy.noise import add_noise
from fedcore.tasks.private_steps import PrivateSteps

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    import numpy as np
    from numpy.typing import NDArray

    from fedcore.protocol.messages import Welcome

_METRICS_SHARE = 0.1
"""Share of the budget that is reserved for metrics, in terms of 1 / noise multiplier^2. It adds
about 5 % to the noise of the training."""
_MAX_BATCH_SIZE = 10**6
"""Maximum expected number of terms in a sum; see `fedcore.privacy.noise.add_noise`."""


@dataclass(frozen=True, slots=True)
class BudgetOptions:
    """Where a worker records its privacy spending, and the data owner's limit.

    See the options of ``fedcore worker``.
    """

    ledger: Path | None
    """Path of the ledger; None if the worker has no persistent storage for one."""
    epsilon_ceiling: float | None
    """Set if the ledger belongs to the dataset and covers all jobs."""
    ceiling_delta: float
    ceiling_unit: str
    slots: int
    """Number of this job's workers that share the ledger, and thus the budget."""
    job: str
    index: int | None


def open_budget(
    options: BudgetOptions,
    welcome: Welcome,
    samples: int,
    batch_size: int,
    rounded: Callable[[int], int] = int,
    patients: NDArray[np.intp] | None = None,
) -> PrivacyBudget:
    """Return the worker's budget in a job with differential privacy.

    ``batch_size`` is that of the task's private steps, 0 if it makes none. ``rounded`` is how the
    site rounds a number of samples. If the unit is the patient, ``patients`` is an integer array of
    shape (samples,) that numbers them from 0.

    Raises
    ------
    AccountingError
        The task adds no noise, or the budget cannot be kept.
    """
    assert welcome.privacy is not None
    if batch_size < 1:
        raise AccountingError(
            "the job has spec.privacy, but its task adds no noise; use PrivateTorchTask or "
            "work.private"
        )
    if options.epsilon_ceiling is not None and welcome.privacy.unit != options.ceiling_unit:
        raise AccountingError(
            f"this worker's privacy budget is for each {options.ceiling_unit}; set "
            "spec.privacy.unit to that"
        )
    return PrivacyBudget(options, welcome, samples, batch_size, rounded, patients)


def public_count(records: int, patients: NDArray[np.intp] | None) -> int:
    """Return the number of records, or of patients, rounded down to two significant digits.

    This count is published without noise. ``patients``, an integer array of shape (records,),
    numbers each record's patient from 0. If it is given, patients are counted, because the number
    of records would reveal a patient who has many.
    """
    count = records if patients is None else int(patients.max()) + 1
    return count - count % int(10 ** max(len(str(count)) - 2, 0))


class PrivacyBudget:
    """The remaining privacy budget of a job, for all workers that share a ledger.

    Create it with `open_budget`.
    """

    def __init__(
        self,
        options: BudgetOptions,
        welcome: Welcome,
        samples: int,
        batch_size: int,
        rounded: Callable[[int], int],
        patients: NDArray[np.intp] | None,
    ) -> None:
        assert welcome.privacy is not None
        self._plan = plan = welcome.privacy
        self._options = options
        self._job, self._run = options.job, welcome.run_id
        self._index = welcome.index if options.index is None else options.index
        self._records, self._patients = samples, patients
        self.samples = public_count(samples, patients)
        """The sample count that the worker reports. The sampling rate and the noise are derived
        from it, not from the exact count."""
        # Use the published count, because epsilon reveals the sampling rate.
        reported = rounded(self.samples)
        self._batch_size = min(batch_size, reported, _MAX_BATCH_SIZE)
        self._rate = self._batch_size / reported
        self._path = _find_ledger(options)
        self._metrics_noise = (
            calibrate_noise(1.0, 1, plan.epsilon, plan.delta) / math.sqrt(_METRICS_SHARE)
            if plan.metrics
            else None
        )
        """The noise multiplier of one evaluation that uses up the whole reserve for metrics."""
        steps = options.slots * plan.rounds * self._count_steps(plan.epochs)
        self._noise = calibrate_noise(
            self._rate, steps, plan.epsilon, plan.delta, self._reserve([])
        )
        with open_ledger(self._path) as ledger:
            self.epsilon = self._charged_to_job(ledger.charges)
            """How much of the job's budget is spent, or reserved for metrics."""
        log_event(
            "training_private",
            ledger=str(self._path),
            noise_multiplier=round(self._noise, 4),
            spent=round(self.epsilon, 4),
        )

    def charge(self, round_number: int, epochs: float) -> PrivateSteps | None:
        """Charge a round of at most the planned epochs and return its steps, or None if it would
        exceed the job's budget or the ceiling.

        Raises
        ------
        AccountingError
            The ledger cannot be used.
        """
        steps = self._count_steps(min(epochs, self._plan.epochs))
        entry = self._entry(
            round_number, sampling_rate=self._rate, noise_multiplier=self._noise, steps=steps
        )
        with open_ledger(self._path) as ledger:
            if not self._admit(ledger.charges, entry):
                return None
            ledger.charge(entry)
        return PrivateSteps(
            self._records,
            self._batch_size,
            self._rate,
            steps,
            self._plan.clip,
            self._noise,
            add_noise,
            self._patients,
        )

    def release_metrics(
        self,
        version: int,
        model: str,
        values: Mapping[str, NDArray[Any]],
        patients: NDArray[np.intp] | None,
    ) -> dict[str, float]:
        """Charge the evaluation of a global model, and return its noisy metrics; none if there is
        no budget for them.

        An evaluation spends the reserve of all rounds since the previous one, so rarer evaluations
        are more accurate. Asking again for the same model returns the same metrics. ``values`` has
        float arrays and ``patients`` is an integer array, all of shape (records,); see
        `fedcore.privacy.metrics.noisy_metrics`.

        Raises
        ------
        AccountingError
            The ledger cannot be used.
        """
        assert self._metrics_noise is not None
        plan = self._plan
        with open_ledger(self._path) as ledger:
            own = [
                one
                for one in ledger.charges
                if one.metrics is not None and (one.run, one.index) == (self._run, self._index)
            ]
            rounds = min(version - max((one.round for one in own), default=0), plan.rounds)
            if rounds < 1:
                return next(
                    (
                        one.metrics or {}
                        for one in own
                        if (one.round, one.model) == (version, model)
                    ),
                    {},
                )
            noise = self._metrics_noise * math.sqrt(self._options.slots * plan.rounds / rounds)
            metrics = noisy_metrics(
                values, patients, {one.name: (one.min, one.max) for one in plan.metrics}, noise
            )
            entry = self._entry(
                version,
                sampling_rate=1.0,
                noise_multiplier=noise,
                steps=1,
                model=model,
                metrics=metrics,
            )
            if not self._admit(ledger.charges, entry):
                return {}
            ledger.charge(entry)
        for name in (
            {one.name for one in plan.metrics} - metrics.keys() - (values.keys() & {ROC_AUC})
        ):
            why = (
                "too few validation records have it for this much noise"
                if name in values
                else "the task does not compute it"
            )
            log_event("metric_dropped", at="warning", name=name, message=why)
        return metrics

    def _entry(self, round_number: int, **more: Any) -> Charge:
        return Charge(
            at=datetime.now(UTC),
            job=self._job,
            run=self._run,
            index=self._index,
            round=round_number,
            unit=self._plan.unit,
            **more,
        )

    def _admit(self, charges: list[Charge], entry: Charge) -> bool:
        """Return whether one more charge fits into the job's budget and the ceiling.

        If so, count it in `epsilon`.
        """
        after, ceiling = [*charges, entry], self._options.epsilon_ceiling
        epsilon = self._charged_to_job(after)
        limits = {"spec.privacy.epsilon": (epsilon, self._plan.epsilon)}
        if ceiling is not None:
            limits["--epsilon-ceiling"] = (
                compute_epsilon(after, self._options.ceiling_delta),
                ceiling,
            )
        for name, (needed, allowed) in limits.items():
            if not needed <= allowed:
                log_event(
                    "privacy_budget_spent",
                    round=entry.round,
                    limit=name,
                    needed=round(needed, 4),
                    allowed=allowed,
                )
                return False
        self.epsilon = epsilon
        return True

    def _count_steps(self, epochs: float) -> int:
        return max(1, math.ceil(epochs / self._rate - 1e-6))

    def _reserve(self, charges: list[Charge]) -> tuple[GaussianSteps, ...]:
        """Return what is left of the reserve for metrics after these charges."""
        if self._metrics_noise is None:
            return ()
        left = 1 - math.fsum(
            (self._metrics_noise / one.noise_multiplier) ** 2
            for one in charges
            if one.metrics is not None
        )
        return (
            (
                GaussianSteps(
                    sampling_rate=1, noise_multiplier=self._metrics_noise / math.sqrt(left), steps=1
                ),
            )
            if left > 1e-12
            else ()
        )

    def _charged_to_job(self, charges: list[Charge]) -> float:
        """Return the epsilon that counts against the job's budget.

        Without a ceiling, the charges of all runs in the ledger count. Otherwise the coordinator
        could reset the budget by naming a new run.
        """
        if other := {one.unit for one in charges} - {self._plan.unit}:
            raise AccountingError(
                f"this worker's ledger is for each {other.pop()}, so it bounds nothing for a "
                f"{self._plan.unit}"
            )
        if self._options.epsilon_ceiling is not None:
            # Match by job if the worker knows it, because the coordinator chooses the run ID.
            charges = [one for one in charges if (one.job or one.run) == (self._job or self._run)]
        return compute_epsilon([*charges, *self._reserve(charges)], self._plan.delta)


def _find_ledger(options: BudgetOptions) -> Path:
    if options.ledger is None:
        raise AccountingError(
            "a restart would forget the privacy budget already spent; use --state-dir, or "
            "--privacy-ledger with --epsilon-ceiling"
        )
    return options.ledger
