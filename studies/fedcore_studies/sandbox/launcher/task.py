"""The worker's stand-in for a task whose child comes and goes with its allocations.

To the job's code, a new allocation is a restart of the worker: the task is created again, and goes
on from the client state and the round's checkpoint.
"""

from __future__ import annotations

import weakref
from collections import Counter
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.activity import Activity
from fedcore.client.errors import TaskInterruptedError, WorkerExitError, until_uninterrupted
from fedcore.client.exit_status import ASKED_TO_STOP, ExitReason, ExitStatus, PublicCause
from fedcore_studies.sandbox.launcher.process import LaunchedProcess
from fedcore_studies.sandbox.task import NO_WORK, IsolatedTask

if TYPE_CHECKING:
    from collections.abc import Callable
    from threading import Event

    from fedcore.integrations.scripts.opacus import StepLedger
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work
    from fedcore_studies.sandbox.channel import ArrayGroups
    from fedcore_studies.sandbox.messages import TaskAnswer, TaskCall, TaskDemand, TaskProgress
    from fedcore_studies.sandbox.process import ChildSetup
    from fedcore_studies.sandbox.settings import JobLauncher

MAX_FRUITLESS = 3
"""How many allocations in a row may end during the same work, with nothing saved."""
_DATA_CHANGED = ExitStatus(ExitReason.LEFT, "its data has changed, so it registers again")


class LaunchedTask(IsolatedTask):
    """An `IsolatedTask` that asks a launcher for a child whenever it needs one and has none.

    ``prepare`` returns the setup for each child. ``stopping`` ends a wait in the queue.

    Raises
    ------
    TaskInterruptedError
        In each method: the allocation has ended, and the call has to be repeated.
    """

    _process: LaunchedProcess

    def __init__(
        self,
        launcher: JobLauncher,
        prepare: Callable[[], ChildSetup],
        stopping: Event,
        entrypoint: str,
        context: Context,
        ledger: StepLedger,
    ) -> None:
        self._launcher = launcher
        self._prepare = prepare
        self._stopping = stopping
        self._activity = Activity(None)
        self._has_task = False
        """Whether the current child has created the task."""
        self._has_asked_to_save = False
        self._is_paused = False
        """Whether the child holds a script in the middle of an epoch, which no other could end."""
        self._made_sums: set[str] = set()
        self._fruitless: Counter[str] = Counter()
        """By method, the allocations in a row that have ended during it, with nothing saved."""
        super().__init__(
            LaunchedProcess(self._launcher, self._prepare()), entrypoint, context, ledger
        )

    def fedcore_await_process(self, activity: Activity) -> None:
        """Wait in the queue before an order's clocks start, unless the order is superseded."""
        self._activity = activity
        try:
            self._provide_child(activity.superseded)
        finally:
            self._rest()

    def _fedcore_save_state(self) -> None:
        """Do nothing, because a script has saved its state as part of its training."""

    def _exchange(
        self, call: TaskCall, groups: ArrayGroups, work: Work
    ) -> tuple[TaskAnswer, ArrayGroups]:
        # The allocation may end at any time after this call, and with it a state that is not saved.
        if call.method == "train":
            call = call.model_copy(update={"arguments": call.arguments | {"saves_state": True}})
        try:
            if call.method == "create":
                self._creation = call
                return until_uninterrupted(self._create_first)
            self._provide_child(self._stopping)
            return self._attempt(call, groups, work)
        finally:
            self._rest()
            # A baseline may follow, which needs an allocation of its own.
            if call.method == "finish":
                self._process.close()

    def _rest(self) -> None:
        if not self._is_paused:
            self._process.release_when_idle()

    # -- getting a child ---------------------------------------------------------------------------

    def _create_first(self) -> tuple[TaskAnswer, ArrayGroups]:
        if self._stopping.is_set():
            raise WorkerExitError(ASKED_TO_STOP)
        self._claim_allocation()
        return self._create(self._stopping)

    def _provide_child(self, canceled: Event) -> None:
        """Make sure that there is a child with the task that the worker has registered."""
        self._claim_allocation()
        if self._has_task:
            return
        notes = self.fedcore_notes
        description, _ = self._create(canceled)
        self.fedcore_notes = notes  # they are about the job, and not about the new process
        if description.profile != self.fedcore_profile:
            raise WorkerExitError(_DATA_CHANGED)

    def _claim_allocation(self) -> None:
        """Keep the current allocation, or ask for a new one if it is gone."""
        if self._process.claim():
            return
        self._process.close()
        self._process = LaunchedProcess(self._launcher, self._prepare())
        weakref.finalize(self, self._process.close)
        self._has_task = False
        self._has_asked_to_save = False
        self._is_paused = False

    def _create(self, canceled: Event) -> tuple[TaskAnswer, ArrayGroups]:
        """Wait for the allocation, and create the task exactly as the first child has done."""
        try:
            has_started = self._process.await_start(canceled)
        except TaskInterruptedError:
            self._count_interruption("create", has_saved=False)
            raise
        if not has_started:
            raise TaskInterruptedError
        arguments = self._creation.arguments | {"spent": self._ledger.spent}
        call = self._creation.model_copy(update={"arguments": arguments})
        result = self._attempt(call, {}, NO_WORK)
        self._has_task = True
        return result

    # -- losing it ---------------------------------------------------------------------------------

    def _attempt(
        self, call: TaskCall, groups: ArrayGroups, work: Work
    ) -> tuple[TaskAnswer, ArrayGroups]:
        """Make a call in the current child, and tell the end of its allocation from a failure."""
        saved_before = self._activity.saved, len(self._made_sums)
        try:
            answer, arrays = super()._exchange(call, groups, work)
        except TaskInterruptedError:
            pass
        except WorkerExitError:
            if not self._process.was_signaled(wait=True):
                raise
        else:
            # Code that has got the signal may have stopped early, and call that all of its work.
            if not self._process.was_signaled():
                del self._fruitless[call.method]
                self._is_paused = answer.is_paused
                return answer, arrays

        self._process.kill()
        saved = self._activity.saved, len(self._made_sums)
        self._count_interruption(call.method, has_saved=saved != saved_before)
        raise TaskInterruptedError

    def _count_interruption(self, method: str, *, has_saved: bool) -> None:
        """Raise `WorkerExitError` if allocations keep ending before they achieve anything."""
        log_event("allocation_lost", during=method, saved=has_saved)
        self._fruitless[method] = 0 if has_saved else self._fruitless[method] + 1
        if self._fruitless[method] >= MAX_FRUITLESS:
            message = f"{MAX_FRUITLESS} allocations in a row have ended before any work was saved"
            status = ExitStatus(ExitReason.CRASHED, message, cause=PublicCause.NO_PROGRESS)
            raise WorkerExitError(status)

    def _add_up(self, name: str, arrays: Weights) -> Weights:
        """Return the totals of arrays, without holding a node for other sites."""
        self._process.release_when_idle()
        totals = super()._add_up(name, arrays)
        self._made_sums.add(name)
        if not self._process.claim():
            raise TaskInterruptedError
        return totals

    def _decide(self, progress: TaskProgress, work: Work) -> TaskDemand:
        """Have the training saved when its allocation is about to end, and leave after that."""
        is_leaving = self._process.is_leaving
        if is_leaving and not self._has_asked_to_save:
            self._has_asked_to_save = True
            self._activity.checkpoint_requests += 1
        demand = super()._decide(progress, work)
        if is_leaving and demand.has_saved:
            raise TaskInterruptedError
        return demand
