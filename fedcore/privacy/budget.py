"""The worker's side of differential privacy: calibrate the noise, and charge each round.

A round that would overspend is declined. The coordinator is trusted with none of this. Whatever
budget it announces, the data owner's ceiling applies.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore._util.process.notes import leave_note
from fedcore.privacy.accounting import GaussianSteps, calibrate_noise, compute_epsilon
from fedcore.privacy.ledger import Charge, open_ledger
from fedcore.privacy.metrics import ROC_AUC, noisy_metrics
from fedcore.privacy.noise import GaussianMechanism
from fedcore.protocol.errors import AccountingError
from fedcore.tasks.batches import scale_steps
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
_PUBLIC_DIGITS = 2
_STEPS_TOLERANCE = 1e-6
"""Keeps a rounding error from adding a step when the number of steps is whole."""
_MIN_RESERVE = 1e-12
"""A smaller share of the reserve for metrics is a rounding error."""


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
            "work.private, as docs/guides/differential-privacy.md shows, or remove spec.privacy"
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
    hidden_digits = max(len(str(count)) - _PUBLIC_DIGITS, 0)
    return count - count % int(10**hidden_digits)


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
        """Derive the sampling rate, calibrate the noise, and read what the job has spent."""
        assert welcome.privacy is not None
        plan = welcome.privacy
        self._plan = plan
        self._options = options
        self._job = options.job
        self._run = welcome.run_id
        self._index = welcome.index if options.index is None else options.index
        self._records = samples
        self._patients = patients
        self.samples = public_count(samples, patients)
        """The number of records or patients, rounded down so that it can be published."""
        # The site may round that number further. Derive the sampling rate from the result, not from
        # the exact count, because epsilon reveals the sampling rate.
        reported = rounded(self.samples)
        self._batch_size = min(batch_size, reported, _MAX_BATCH_SIZE)
        self._sampling_rate = self._batch_size / reported
        self._path = _find_ledger(options)

        # Set a share of the budget aside for the metrics.
        self._metrics_noise: float | None = None
        """The noise multiplier of one evaluation that uses up the whole reserve for metrics."""
        if plan.metrics:
            noise_for_whole_budget = calibrate_noise(1.0, 1, plan.epsilon, plan.delta)
            self._metrics_noise = noise_for_whole_budget / math.sqrt(_METRICS_SHARE)

        # Choose the noise with which the rest of the budget lasts for all rounds. `slots` is the
        # number of the job's workers that share this ledger.
        steps = options.slots * plan.rounds * self._count_steps(plan.epochs)
        reserve = self._remaining_reserve(charges=[])
        self.noise_multiplier = calibrate_noise(
            self._sampling_rate, steps, plan.epsilon, plan.delta, reserve
        )
        """The standard deviation of each step's noise, in units of the clipping norm."""

        with open_ledger(self._path) as ledger:
            self.epsilon = self._charged_to_job(ledger.charges)
            """How much of the job's budget is spent, or reserved for metrics."""
        log_event(
            "training_private",
            ledger=str(self._path),
            noise_multiplier=round(self.noise_multiplier, 4),
            spent=round(self.epsilon, 4),
        )

    def check_ledger(self, charged_round: int | None) -> None:
        """Raise `AccountingError` if the ledger lacks a round that the worker has trained."""
        if charged_round is None:
            return
        with open_ledger(self._path) as ledger:
            if all(charge.round < charged_round for charge in ledger.charges):
                raise AccountingError(
                    f"the privacy ledger {self._path} lacks round {charged_round}, which this "
                    "worker has trained; restore the file or its volume"
                )

    def charge(self, round_number: int, epochs: float) -> PrivateSteps | None:
        """Charge a round of at most the planned epochs, and return its steps.

        Return None if it would exceed the job's budget or the ceiling.

        Raises
        ------
        AccountingError
            The ledger cannot be used.
        """
        steps = self._count_steps(min(epochs, self._plan.epochs))
        entry = self._make_charge(
            round_number,
            sampling_rate=self._sampling_rate,
            noise_multiplier=self.noise_multiplier,
            steps=steps,
        )
        with open_ledger(self._path) as ledger:
            if not self._add_to_epsilon_if_affordable(ledger.charges, entry):
                return None
            ledger.charge(entry)
        return PrivateSteps(
            self._records,
            self._batch_size,
            self._sampling_rate,
            steps,
            self._plan.clip,
            self.noise_multiplier,
            GaussianMechanism(),
            self._patients,
        )

    def release_metrics(
        self,
        version: int,
        model: str,
        values: Mapping[str, NDArray[Any]],
        patients: NDArray[np.intp] | None,
    ) -> dict[str, float]:
        """Charge the evaluation of a global model, and return its noisy metrics, if affordable.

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
            evaluations = self._list_evaluations(ledger.charges)
            last_version = max((charge.round for charge in evaluations), default=0)
            rounds = min(version - last_version, plan.rounds)
            # This version is not newer than the last evaluated one, so no reserve has accrued.
            # Repeat the earlier answer, because the coordinator could average fresh noise out.
            if rounds < 1:
                return _recall_metrics(evaluations, version, model)

            # `_metrics_noise` would spend the whole part of the budget that is reserved for
            # metrics. That part has to last for all rounds of all workers (slots) on this dataset.
            # The cost is proportional to 1 / noise^2, so k times less cost needs sqrt(k) times
            # more noise.
            reserve_per_cost = self._options.slots * plan.rounds / rounds
            noise = self._metrics_noise * math.sqrt(reserve_per_cost)
            bounds = {metric.name: (metric.min, metric.max) for metric in plan.metrics}
            metrics = noisy_metrics(values, patients, bounds, noise)
            entry = self._make_charge(
                version,
                sampling_rate=1.0,
                noise_multiplier=noise,
                steps=1,
                model=model,
                metrics=metrics,
            )
            if not self._add_to_epsilon_if_affordable(ledger.charges, entry):
                return {}
            ledger.charge(entry)
        self._warn_of_missing(values, metrics)
        return metrics

    def _list_evaluations(self, charges: list[Charge]) -> list[Charge]:
        """Return the charges for the evaluations of this worker in this run."""
        evaluations = [charge for charge in charges if charge.metrics is not None]
        return [
            charge
            for charge in evaluations
            if charge.run == self._run and charge.index == self._index
        ]

    def _warn_of_missing(
        self, values: Mapping[str, NDArray[Any]], released: Mapping[str, float]
    ) -> None:
        """Log each metric that the job asks for, but that was not released."""
        for name in {metric.name for metric in self._plan.metrics} - released.keys():
            if name not in values:
                why = "the task has no value of it for single records"
            elif name == ROC_AUC:
                continue  # it is released as a histogram, under other names
            else:
                why = "too few validation records have it for this much noise"
            log_event("metric_dropped", at="warning", name=name, message=why)
            leave_note("metric_dropped", name)

    def _make_charge(self, round_number: int, **more: Any) -> Charge:
        return Charge(
            at=datetime.now(UTC),
            job=self._job,
            run=self._run,
            index=self._index,
            round=round_number,
            unit=self._plan.unit,
            **more,
        )

    def _add_to_epsilon_if_affordable(self, charges: list[Charge], entry: Charge) -> bool:
        """Return whether one more charge fits into the job's budget and the ceiling.

        If so, count it in `epsilon`. The caller has to write it to the ledger.
        """
        charges = [*charges, entry]
        job_epsilon = self._charged_to_job(charges)
        if not _is_within("spec.privacy.epsilon", job_epsilon, self._plan.epsilon, entry):
            return False
        ceiling = self._options.epsilon_ceiling
        if ceiling is not None:
            total_epsilon = compute_epsilon(charges, self._options.ceiling_delta)
            if not _is_within("the dataset's privacy.epsilon", total_epsilon, ceiling, entry):
                return False
        self.epsilon = job_epsilon
        return True

    def _count_steps(self, epochs: float) -> int:
        if self._plan.steps is not None:
            return scale_steps(self._plan.steps, epochs)
        return max(1, math.ceil(epochs / self._sampling_rate - _STEPS_TOLERANCE))

    def _remaining_reserve(self, charges: list[Charge]) -> tuple[GaussianSteps, ...]:
        """Return what is left of the reserve for metrics, as the one step that would spend it."""
        if self._metrics_noise is None:
            return ()
        # Without sampling, Gaussian steps compose by adding 1 / noise multiplier^2.
        spent_share = math.fsum(
            (self._metrics_noise / charge.noise_multiplier) ** 2
            for charge in charges
            if charge.metrics is not None
        )
        remaining_share = 1 - spent_share
        if remaining_share > _MIN_RESERVE:
            noise = self._metrics_noise / math.sqrt(remaining_share)
            return (GaussianSteps(sampling_rate=1, noise_multiplier=noise, steps=1),)
        return ()

    def _charged_to_job(self, charges: list[Charge]) -> float:
        """Return the epsilon that counts against the job's budget.

        Without a ceiling, the charges of all runs in the ledger count. Otherwise the coordinator
        could reset the budget by naming a new run.
        """
        for charge in charges:
            if charge.unit != self._plan.unit:
                raise AccountingError(
                    f"this worker's ledger is for each {charge.unit}, so it bounds nothing for a "
                    f"{self._plan.unit}"
                )
        if self._options.epsilon_ceiling is not None:
            # Match by job if the worker knows it, because the coordinator chooses the run ID.
            # Match by run too, because a run that is restored from its bucket belongs to a new job.
            this_job = self._job or self._run
            charges = [
                charge for charge in charges if charge.job == this_job or charge.run == self._run
            ]
        return compute_epsilon([*charges, *self._remaining_reserve(charges)], self._plan.delta)


def _is_within(limit: str, needed: float, allowed: float, entry: Charge) -> bool:
    """Return whether an epsilon keeps a limit, and log it if not. NaN keeps no limit."""
    if needed <= allowed:
        return True
    log_event(
        "privacy_budget_spent",
        round=entry.round,
        limit=limit,
        needed=round(needed, 4),
        allowed=allowed,
    )
    return False


def _recall_metrics(evaluations: list[Charge], version: int, model: str) -> dict[str, float]:
    """Return the metrics that were released for this model before; empty if none were."""
    for charge in evaluations:
        if charge.round == version and charge.model == model:
            return charge.metrics or {}
    return {}


def _find_ledger(options: BudgetOptions) -> Path:
    if options.ledger is None:
        raise AccountingError(
            "a restart would forget the privacy budget already spent; use --state-dir"
        )
    return options.ledger
