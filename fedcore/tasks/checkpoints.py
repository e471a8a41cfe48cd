"""Checkpoints within a round, from which a restarted worker goes on with its training."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from fedcore._util.process.log import log_event

_Arrays: TypeAlias = dict[str, NDArray[Any]]
StateGetter: TypeAlias = Callable[[], _Arrays]


class Checkpoints:
    """Lets a training loop of your own survive a restart within a round. See `Work.checkpoints`.

    `TorchTask`, scripts and trainers do this by themselves.

    Parameters
    ----------
    saved : dict of str to ndarray, optional
        What an earlier process has saved during the same training.
    save_if_due : callable, optional
        Takes a function that returns the arrays to save, and returns whether it has saved them. By
        default, nothing is saved.

    Examples
    --------
    >>> import numpy as np
    >>> from fedcore.tasks import Trained, Work
    >>> def train(weights, work):
    ...     state = work.checkpoints.restore() or {"w": weights["w"], "step": np.array(0)}
    ...     while state["step"] < 100:
    ...         state["w"] += 0.1 * (1 - state["w"])
    ...         state["step"] += 1
    ...         work.report(state["step"] / 100)
    ...         work.checkpoints.offer(lambda: state)
    ...         if work.should_stop():
    ...             break
    ...     return Trained({"w": state["w"]}, samples=1)
    >>> train({"w": np.zeros(1)}, Work(epochs=1, seed=0, round=1)).weights["w"].round(3)
    array([1.])
    """

    def __init__(
        self,
        saved: _Arrays | None = None,
        save_if_due: Callable[[StateGetter], bool] = lambda _get_state: False,
    ) -> None:
        self._saved = saved or {}
        self._save_if_due = save_if_due
        self._loop_number = 0
        """How often `restore` has been called. A training may consist of several loops."""

    def restore(self) -> _Arrays:
        """Return the state that this loop last offered before a restart. Call it before the loop.

        Everything else, including ``context.state``, is as it was at the start of the round. If a
        training runs several loops in turn, each calls this, and only the one that had offered the
        state gets it.

        Returns
        -------
        dict of str to ndarray
            Writable arrays. Empty if the loop has to begin at its start.
        """
        self._loop_number += 1
        prefix = f"{self._loop_number}/"
        return {
            name.removeprefix(prefix): np.array(array)
            for name, array in self._saved.items()
            if name.startswith(prefix)
        }

    def offer(self, get_state: StateGetter) -> bool:
        """Offer the state of the loop. Call it after every step, before `Work.should_stop`.

        Parameters
        ----------
        get_state : callable () -> dict of str to ndarray
            Returns all that the loop needs to go on: the model, the optimizer's state, its position
            and its random number generators. The arrays must have a float, integer or bool dtype.
            It is called only when a checkpoint is due: after ``task.checkpointSeconds``, and when
            the worker is told to stop.

        Returns
        -------
        bool
            Whether the state was saved. A full disk, or a value that is no such array, is logged
            and raises no error.
        """

        def get_numbered_state() -> _Arrays:
            state = _as_arrays(get_state())
            return {f"{self._loop_number}/{name}": array for name, array in state.items()}

        return self._save_if_due(get_numbered_state)


def _as_arrays(state: dict[str, Any]) -> _Arrays:
    """Return the values as arrays, or nothing if one has no numeric dtype."""
    arrays = {}
    for name, value in state.items():
        arrays[name] = np.asarray(value)
        if arrays[name].dtype.kind not in "biuf":  # bool, int or float
            log_event("checkpoint_invalid", at="warning", why=f"{name} is no array of numbers")
            return {}
    return arrays
