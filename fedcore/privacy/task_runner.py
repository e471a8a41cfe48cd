"""Run a task with differential privacy: charge the budget before each training, and withhold
everything that has no noise.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_128_digest

from fedcore._util.process.log import log_failure
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.task_runner import TaskRunner
from fedcore.privacy.budget import BudgetOptions, open_budget, public_count
from fedcore.privacy.errors import AccountingError
from fedcore.privacy.metrics import ROC_AUC, as_evaluation
from fedcore.protocol.messages import BUDGET_SPENT, UpdateReport
from fedcore.tasks.errors import NotPrivateError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from numpy.typing import NDArray

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.activity import Activity
    from fedcore.client.options import WorkerOptions
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.messages import TaskOrder, Welcome
    from fedcore.tasks.task import Weights


def runner_class(welcome: Welcome) -> type[TaskRunner]:
    """Return the class that runs the task of this job."""
    return TaskRunner if welcome.privacy is None else PrivateTaskRunner


class PrivateTaskRunner(TaskRunner):
    """Runs the task of a job with ``spec.privacy``.

    See `TaskRunner` for the parameters and errors.
    """

    _EVALUATE = "evaluate_records"
    record_error: Exception | None = None
    """The first exception that made the latest training skip a record."""

    def _admit(
        self,
        welcome: Welcome,
        options: WorkerOptions,
        samples: int,
        eval_samples: int,
        batch_size: int,
        rounded: Callable[[int], int],
    ) -> tuple[int, int]:
        plan, patients = welcome.privacy, None
        assert plan is not None
        self._eval_records = eval_samples if plan.metrics else 0
        self._eval_patients = None
        with self._user_code("creating the task"):
            if self._unknown_counts:
                raise NotPrivateError(
                    "samples() and eval_samples() must return numbers, because the noise is "
                    "calibrated before training"
                )
            if self._eval_records > 0 and not hasattr(self._task, self._EVALUATE):
                raise NotPrivateError(
                    "privacy.metrics needs the metrics of each record; use PrivateTorchTask, or "
                    "add evaluate_records()"
                )
            if plan.unit == "patient":
                patients = self._number_patients("patients", samples)
                self._eval_patients = (
                    self._number_patients("eval_patients", eval_samples)
                    if self._eval_records > 0
                    else None
                )
        with _accounting():
            self._budget = open_budget(
                budget_options(options), welcome, samples, batch_size, rounded, patients
            )
        return self._budget.samples, public_count(max(self._eval_records, 0), self._eval_patients)

    def _number_patients(self, method: str, records: int) -> NDArray[np.intp]:
        """Return each record's patient as an index from 0.

        ``method`` names the task's method that returns the patient IDs.
        """
        given = getattr(self._task, method)() if hasattr(self._task, method) else None
        if given is None or np.shape(given) != (records,):
            raise NotPrivateError(
                f"privacy.unit: patient needs one ID for each record; pass {method}= to "
                f"PrivateTorchTask, or add {method}() to the task"
            )
        return np.unique(np.asarray(given), return_inverse=True)[1]

    def train(
        self,
        order: TaskOrder,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> UpdateReport:
        """Train like `TaskRunner.train`, but report neither the loss nor the exact sample count.

        Decline if the budget is spent.
        """
        with _accounting():
            steps = self._budget.charge(
                order.round, 1.0 if order.work is None else order.work.epochs
            )
        if steps is None:
            return UpdateReport(
                base="" if order.base is None else order.base.id, samples=0, declined=BUDGET_SPENT
            )
        before = xxh3_128_digest(file.body)
        try:
            trained, report = self._train(order, file, activity, request, steps)
        finally:
            self.record_error = steps.first_error
            if self.record_error is not None:
                log_failure("record_skipped", self.record_error, round=order.round)
        if trained is None:
            return report
        with self._user_code("training"):
            if (
                not (activity.superseded.is_set() or steps.released)
                and xxh3_128_digest(file.body) != before
            ):
                raise NotPrivateError(
                    "the task changed the model without calling work.private.noisy_mean, so its "
                    "update has no noise and was not sent"
                )
        return report.model_copy(
            update={"samples": self._budget.samples, "epsilon": self._budget.epsilon}
        )

    def _evaluate_task(self, weights: Weights, order: TaskOrder, version: int) -> ClientMetrics:
        values = self._evaluate_records(weights, version)
        with _accounting():
            metrics = self._budget.release_metrics(
                version, "" if order.base is None else order.base.id, values, self._eval_patients
            )
        return as_evaluation(self.abilities.eval_samples, metrics)

    def _evaluate_records(self, weights: Weights, version: int) -> dict[str, NDArray[np.float64]]:
        with self._user_code("evaluation"), self._seeded("evaluate", version, inputs=[weights]):
            given = self._task.evaluate_records(weights)  # type: ignore[attr-defined]  # checked when the task was created
            values = {str(name): np.asarray(array, np.float64) for name, array in given.items()}
            if any(
                array.shape != (self._eval_records, 2)[: 1 + (name == ROC_AUC)]
                for name, array in values.items()
            ):
                raise NotPrivateError(
                    "evaluate_records() must return arrays of shape (eval_samples,), and "
                    "(eval_samples, 2) for roc_auc"
                )
            return values


def budget_options(options: WorkerOptions) -> BudgetOptions:
    """Return the options of a worker's privacy budget.

    Spending is recorded in the dataset's ledger if there is one, and otherwise in a ledger for the
    site or worker in the state directory.
    """
    lasting = None if options.temporary_state else options.state_dir
    own = None if lasting is None else lasting / f"{options.site or options.display_name}.ledger"
    return BudgetOptions(
        ledger=options.privacy_ledger or own,
        epsilon_ceiling=options.epsilon_ceiling,
        ceiling_delta=options.ceiling_delta,
        ceiling_unit=options.ceiling_unit,
        slots=options.privacy_slots,
        job=options.job_id or options.job,
        index=options.index,
    )


@contextmanager
def _accounting() -> Iterator[None]:
    try:
        yield
    except AccountingError as error:
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, str(error))) from error
