"""The gate of a worker: it admits the coordinator's requests, and clears the worker's messages.

`Gate` is that of a worker without a policy. A site gives its workers a subclass that enforces what
the site has approved (`fedcore.worker.extensions.SiteParts`).
"""

from __future__ import annotations

import time
import uuid
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.process.log import log_event
from fedcore.client.exit_status import ExitReason
from fedcore.client.protection import Protection
from fedcore.metrics.pooling import without_histograms
from fedcore.protocol.causes import Departure, DepartureCause
from fedcore.protocol.messages import OrderKind
from fedcore.runs.caveat_sentences import describe_own_caveat
from fedcore.tasks.code_digest import HashedFile, read_code
from fedcore.tasks.sums import SumThreshold
from fedcore.worker import allowlist

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from threading import Event

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.client.activity import Abilities
    from fedcore.client.exit_status import ExitStatus
    from fedcore.client.lifecycle import Contribution
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.caveats import Caveat
    from fedcore.protocol.messages import Hello, Order, SumOrder, UpdateReport, Welcome
    from fedcore.protocol.sums import Addend, SumLayout, TotalRequest
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task


class HeartbeatProgress(NamedTuple):
    """The fractions of a round's work that are done, and that are in a checkpoint."""

    round: int
    done: float
    saved: float


class Gate:
    """Admits every request, and removes from each message what the worker's options keep secret.

    The methods are in the order in which a worker calls them. In a subclass, any of them may raise
    `WorkerExitError`.
    """

    def __init__(self, options: WorkerOptions) -> None:
        self._options = options
        self._code: dict[str, HashedFile] = {}
        """The task's source files with their hashes. Reading them takes a while, so this is empty
        until there is work to save or to restore."""
        self._started_ns = time.time_ns()  # before the task's code is imported
        self._protection = Protection()
        self._adds_noise = False
        self._logged_caveats: set[Caveat] = set()

    def read_policy(self) -> None:
        """Read the worker's policy, before the job's code is imported."""

    def isolate_code(self, stopping: Event) -> Callable[[Context], Task] | None:  # noqa: ARG002 - for the subclass
        """Return what creates the task in a child process, or None if the worker may import it.

        ``stopping`` ends any wait for that process.
        """
        return None

    def admit_job(self, welcome: Welcome) -> tuple[Welcome, WorkerOptions]:
        """Refuse the job's terms, or return the terms and options with which to create the task."""
        self._adds_noise = welcome.privacy is not None
        return welcome, self._options

    def open(self, protection: Protection) -> None:
        """Prepare for requests. The worker holds the lock of its state directory by now."""
        self._protection = protection

    def find_sum_threshold(self, options: WorkerOptions) -> SumThreshold:  # noqa: ARG002 - for the subclass
        """Return the threshold for a scaler or an imputer, given the options from `admit_job`."""
        return SumThreshold()

    def admit_sum_layout(self, layout: SumLayout, position: int) -> None:
        """Admit the question for the task's sum across sites with this number, from 0."""

    def admit_sum(self, layout: SumLayout, values: Sequence[float], addend: Addend) -> Addend:  # noqa: ARG002 - for the subclass
        """Charge the worker's values for that sum, and return the addend that may leave."""
        return addend

    def note_sum_members(self, layout: SumLayout, order: SumOrder) -> None:
        """Record with whom those values are about to be added up, under masks."""

    def clear_sum(self, request: TotalRequest) -> TotalRequest:
        """Return the request for a sum to send."""
        if request.sum is None:
            return request
        return request.model_copy(update={"sum": allowlist.only(request.sum, allowlist.SUM_ANSWER)})

    def identify_code(self) -> object:
        """Return a JSON value that another process has only if it runs the same code."""
        try:
            self._code = self._code or read_code(self._options.entrypoint, self._options.job_dir)
            # Unlike the time of modification, this one cannot be copied from an older file.
            changes_ns = [file.path.stat().st_ctime_ns for file in self._code.values()]
            is_edited = max(changes_ns, default=0) > self._started_ns
        except ValueError:
            return None  # the task's own import reports a file that cannot be read
        except OSError:
            is_edited = True  # a file has been deleted
        if not is_edited:
            return {name: file.digest for name, file in self._code.items()}
        # This process may run the old code, or after a late import, a mix of both versions.
        log_event("code_edited", at="warning", effect="a restart will repeat the round")
        return uuid.uuid4().hex

    def limit_abilities(self, abilities: Abilities) -> Abilities:
        """Return what the worker registers with."""
        return abilities

    def check_run(self, welcome: Welcome) -> None:
        """Refuse to go on if another run than the admitted one has started at the same address."""

    def admit(
        self, order: Order, model: memoryview | None, request: RequestFile | None
    ) -> tuple[Order, Contribution | None]:
        """Charge a request before the task runs.

        Return the order to carry out, and the answer if there is one already.
        """
        del model, request
        return order, None

    def rounded(self, samples: int) -> int:
        """Round a sample count to the precision that the site reveals."""
        return samples

    def as_reported(self, report: UpdateReport) -> UpdateReport:
        """Return the report of a training with the samples and the fraction that will be sent."""
        return report

    def settle(self, order: Order, answer: Contribution) -> Contribution:  # noqa: ARG002 - for the subclass
        """Record the task's answer to the admitted request, and return what may be sent of it."""
        return answer

    def clear_hello(self, hello: Hello) -> Hello:
        """Return the registration to send."""
        # The description of a stall has the time limit, which shows how long the task takes.
        if hello.stalled and self._options.has_demands:
            return hello.model_copy(update={"stalled": "its task made no progress for too long"})
        return hello

    def clear_progress(self, progress: HeartbeatProgress) -> HeartbeatProgress:
        """Return the progress that a heartbeat reports."""
        return progress

    def clear_report(self, order: Order, answer: Contribution) -> UpdateReport:
        """Return the report to send. With secure aggregation, its metrics go under the masks."""
        report = self._select_caveats(order, answer.report)
        if self._options.has_demands:
            # This worker distrusts the coordinator. Free text may quote the data, so it goes to the
            # worker's own log instead.
            if report.detail:
                log_event(
                    "update_invalid", at="warning", reason=report.rejection, detail=report.detail
                )
            report = allowlist.without_free_text(report)
        report = self._select_metrics(report)
        if not self._protection.hides_metrics:
            return report

        # Secure aggregation removes the metrics, to send them masked. Of the remaining fields, only
        # those on the allowlist are sent.
        report = self._protection.take_metrics(report)
        if report.sum is not None:
            sum_answer = allowlist.only(report.sum, allowlist.SUM_ANSWER)
            report = report.model_copy(update={"sum": sum_answer})
        # "detail" may pass, because it was emptied above if the worker distrusts the coordinator.
        # A site's gate goes on to remove the noise multiplier.
        return allowlist.only(report, allowlist.MASKED_REPORT | {"detail", "noise_multiplier"})

    def clear_exit(self, status: ExitStatus) -> str:
        """Return what the coordinator is told about the worker's exit."""
        if status.reason is ExitReason.LEFT:
            return Departure(DepartureCause.LEFT).to_wire()
        message = status.fixed_message if self._options.has_demands else status.message
        return Departure.with_detail(status.reason, message).to_wire()

    def _select_caveats(self, order: Order, report: UpdateReport) -> UpdateReport:
        """Log the new caveats, and remove those that a worker which protects its data withholds."""
        for caveat in report.caveats:
            if caveat not in self._logged_caveats:
                self._logged_caveats.add(caveat)
                sentence = describe_own_caveat(caveat, "this worker")
                log_event("caveat", at="warning", kind=caveat.kind, message=sentence)

        distrusts_coordinator = self._options.has_demands
        if not (distrusts_coordinator or self._protection.hides_metrics or self._adds_noise):
            return report
        # Some caveats may leave only at the end of the job. Take an order to evaluate for the end
        # only if the coordinator is trusted: a hostile one could send it after each round.
        is_final_evaluation = order.kind is OrderKind.EVALUATE and not distrusts_coordinator
        is_over = order.kind is OrderKind.FINISH or is_final_evaluation
        return allowlist.with_released_caveats(report, is_over=is_over)

    def _select_metrics(self, report: UpdateReport) -> UpdateReport:
        """Remove the metrics that would leave a cautious worker without a mask."""
        # The scores of the baselines are never masked.
        if self._protection.hides_metrics:
            return report.model_copy(update={"scores": ()})
        # A histogram in the clear can reveal single records.
        if self._options.has_demands:
            return without_histograms(report).model_copy(update={"scores": ()})
        return report
