"""Run a task with differential privacy.

The budget is charged before each training, and everything that has no noise is withheld.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_128_digest

from fedcore._util.process.log import log_failure
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import CREATING_TASK
from fedcore.client.task_runner import TaskRunner, base_id, ordered_epochs
from fedcore.privacy.budget import BudgetOptions, open_budget, public_count
from fedcore.privacy.metrics import ROC_AUC, as_evaluation
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.messages import BUDGET_SPENT, UpdateReport
from fedcore.tasks.errors import NotPrivateError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.activity import Activity
    from fedcore.client.options import WorkerOptions
    from fedcore.client.task_profile import TaskProfile
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.messages import Order, Welcome
    from fedcore.tasks.task import Weights


def runner_class(welcome: Welcome) -> type[TaskRunner]:
    """Return the class that runs the task of this job."""
    return TaskRunner if welcome.privacy is None else PrivateTaskRunner


class PrivateTaskRunner(TaskRunner):
    """Runs the task of a job with ``spec.privacy``.

    See `TaskRunner` for the parameters and errors.
    """

    _EVALUATION_METHOD = "evaluate_records"
    record_error: Exception | None = None
    """The first exception that made the latest training skip a record."""

    def _admit_privacy(
        self,
        welcome: Welcome,
        options: WorkerOptions,
        profile: TaskProfile,
        round_sample_count: Callable[[int], int],
    ) -> tuple[int, int]:
        """Open the privacy budget, and return the sample counts that may be published.

        They count the training and the validation data. ``round_sample_count`` is how the site
        rounds a count.
        """
        plan = welcome.privacy
        assert plan is not None
        # Without a budget for metrics, the validation data is not used at all.
        self._eval_records = max(profile.eval_samples, 0) if plan.metrics else 0
        self._eval_patients = None
        patients = None
        with self._user_code(CREATING_TASK):
            if profile.samples_unknown or profile.eval_samples_unknown:
                raise NotPrivateError(
                    "samples() and eval_samples() must return numbers, because the noise is "
                    "calibrated before training"
                )
            if self._eval_records and self._EVALUATION_METHOD not in self._methods:
                raise NotPrivateError(
                    "privacy.metrics needs the metrics of each record; use PrivateTorchTask, or "
                    "add evaluate_records()"
                )
            if self._eval_records and profile.record_metrics is not None:
                _check_metrics([metric.name for metric in plan.metrics], profile.record_metrics)
            if plan.unit == "patient":
                patients = self._patient_indexes("patients", profile.samples)
                if self._eval_records:
                    self._eval_patients = self._patient_indexes("eval_patients", self._eval_records)
        with _exit_on_accounting_error():
            self._budget = open_budget(
                budget_options(options),
                welcome,
                profile.samples,
                profile.private_batch_size,
                round_sample_count,
                patients,
            )
        return self._budget.samples, public_count(self._eval_records, self._eval_patients)

    def _patient_indexes(self, method: str, records: int) -> NDArray[np.intp]:
        """Return each record's patient as an index from 0.

        ``method`` names the task's method that returns the patient IDs.
        """
        ids = getattr(self._task, method)() if method in self._methods else None
        if ids is None or np.shape(ids) != (records,):
            raise NotPrivateError(
                f"privacy.unit: patient needs one ID for each record; pass {method}= to "
                f"PrivateTorchTask, or add {method}() to the task"
            )
        _, indexes = np.unique(np.asarray(ids), return_inverse=True)
        return indexes

    def train(
        self,
        order: Order,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> UpdateReport:
        """Train like `TaskRunner.train`, but report neither the loss nor the exact sample count.

        Decline if the budget is spent.
        """
        with _exit_on_accounting_error():
            self._budget.check_ledger(order.charged)
            # The task draws its noise through `steps`, which is None if the budget is spent.
            steps = self._budget.charge(order.round, ordered_epochs(order))
        if steps is None:
            return UpdateReport(base=base_id(order), samples=0, declined=BUDGET_SPENT)

        digest_before = xxh3_128_digest(file.body)
        try:
            trained, report = self._train(order, file, activity, request, steps)
        finally:
            self.record_error = steps.first_error
            if self.record_error is not None:
                log_failure("record_skipped", self.record_error, round=order.round)
        if trained is None:  # the task has declined
            return report

        # A task that has not drawn any noise may only return the model as it was. Superseded work
        # is exempt, because its update is never sent.
        with self._user_code("training"):
            lacks_noise = not steps.released and not activity.superseded.is_set()
            if lacks_noise and xxh3_128_digest(file.body) != digest_before:
                raise NotPrivateError(
                    "the task changed the model without calling work.private.noisy_mean, so its "
                    "update has no noise and was not sent"
                )
        budget = self._budget
        spent = {"epsilon": budget.epsilon, "noise_multiplier": budget.noise_multiplier}
        return report.model_copy(update={"samples": budget.samples, **spent})

    def _evaluate_task(self, weights: Weights, order: Order, version: int) -> ClientMetrics:
        values = self._evaluate_records(weights, version)
        with _exit_on_accounting_error():
            self._budget.check_ledger(order.charged)
            metrics = self._budget.release_metrics(
                version, base_id(order), values, self._eval_patients
            )
        return as_evaluation(self.abilities.eval_samples, metrics)

    def _evaluate_records(self, weights: Weights, version: int) -> dict[str, NDArray[np.float64]]:
        """Return the task's metrics for each validation record, without noise."""
        with self._user_code("evaluation"), self._seeded("evaluate", version, inputs=[weights]):
            results = self._task.evaluate_records(weights)  # type: ignore[attr-defined]  # checked when the task was created
            values = {str(name): np.asarray(array, np.float64) for name, array in results.items()}
            for name, array in values.items():
                # The AUC needs both the score and the label of each record.
                shape = (self._eval_records, 2) if name == ROC_AUC else (self._eval_records,)
                if array.shape != shape:
                    raise NotPrivateError(
                        "evaluate_records() must return arrays of shape (eval_samples,), and "
                        "(eval_samples, 2) for roc_auc"
                    )
            return values


def _check_metrics(wanted: Sequence[str], available: Sequence[str]) -> None:
    """Raise `NotPrivateError` if the job would spend budget on a metric that the task lacks."""
    for name in wanted:
        if name not in available:
            raise NotPrivateError(
                f"privacy.metrics lists {name}, of which the task has no private form; list only "
                "roc_auc and means over records, such as loss and accuracy, and pass these to the "
                "task as metrics"
            )


def budget_options(options: WorkerOptions) -> BudgetOptions:
    """Return the options of a worker's privacy budget.

    Spending is recorded in the dataset's ledger if there is one, and otherwise in a ledger for the
    site or worker in the state directory.
    """
    ledger = options.privacy_ledger
    # A ledger in a temporary directory would forget what was spent.
    if ledger is None and options.state_dir is not None and not options.temporary_state:
        ledger = options.state_dir / f"{options.site or options.display_name}.ledger"
    return BudgetOptions(
        ledger=ledger,
        epsilon_ceiling=options.epsilon_ceiling,
        ceiling_delta=options.ceiling_delta,
        ceiling_unit=options.ceiling_unit,
        slots=options.privacy_slots,
        job=options.job_id or options.job,
        index=options.index,
    )


@contextmanager
def _exit_on_accounting_error() -> Iterator[None]:
    try:
        yield
    except AccountingError as error:
        raise WorkerExitError.invalid(str(error)) from error
