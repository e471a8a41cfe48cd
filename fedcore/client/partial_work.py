"""The worker's side of the policy ``balanced``: stop training early.

The update is sent as it is. Its weight makes up for the missing work
(`fedcore.protocol.weighting`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.client.activity import Activity
    from fedcore.protocol.messages import WorkOrder

_ROUNDING = 1e-9


class Cutoff:
    """Decides when a training has done enough. Create it when the training begins.

    Parameters
    ----------
    work : WorkOrder
        It has the planned and the least fraction of the work.
    activity : Activity
        It has the progress that the task reports, and the coordinator's time limit.
    clock : callable () -> float
        Monotonic seconds.
    """

    def __init__(
        self,
        work: WorkOrder,
        activity: Activity,
        clock: Callable[[], float],
    ) -> None:
        self._planned_fraction = work.fraction or 1.0
        self._min_fraction = work.min_fraction or 1.0
        self._activity = activity
        self._clock = clock
        self._began = clock() - activity.resumed.seconds
        self._previous_done = 0.0
        self._was_reached = False

    def is_reached(self) -> bool:
        """Return whether the task should stop now, and return what it has.

        Raises
        ------
        TaskRefusedError
            If its reports are not fractions of the work, so that its weight would be wrong.
        """
        done = self._activity.done
        # The first batch after a restart has begun at the checkpoint.
        if self._previous_done < self._activity.resumed.done <= done:
            self._previous_done = self._activity.resumed.done
        batch_fraction = done - self._previous_done
        self._previous_done = done
        if batch_fraction < 0 or self._activity.has_overshot:
            raise TaskRefusedError(
                "with the policy balanced, the values for work.report must rise from 0 to 1 over "
                "all epochs of a round"
            )
        # Nothing is left to skip. If the task goes on, its next report is refused.
        if done == 1:
            return False
        if done < self._min_fraction * (1 - _ROUNDING):
            return False

        # Stop at the batch that ends nearest to the plan.
        is_plan_done = done + batch_fraction / 2 >= self._planned_fraction
        has_less_work = self._planned_fraction < 1
        is_out_of_time = self._clock() - self._began >= self._activity.train_limit_seconds
        if (has_less_work and is_plan_done) or is_out_of_time or self._activity.is_hurried:
            self._was_reached = True
        return self._was_reached

    @property
    def fraction(self) -> float:
        """The fraction of the work that the task has done, once it has returned."""
        # Only a task that was told to stop has done less, however sloppy its reports are.
        if not self._was_reached:
            return 1.0
        return max(self._previous_done, self._activity.done)
