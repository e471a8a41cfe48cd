"""`fedcore.sync`: exchange the model where the call stands."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.script_side.link import current_job
from fedcore.integrations.scripts.script_side.loaders import unwrap_loaders
from fedcore.integrations.scripts.script_side.loop import Loop, current_loop
from fedcore.integrations.scripts.script_side.model import TreeModel
from fedcore.integrations.scripts.script_side.schedules import with_schedules, without_schedules
from fedcore.integrations.scripts.script_side.state import has_state
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.tasks.task import Evaluated
    from fedcore.tasks.torch.sharing import Share

_CALLS_AFTER_STEPS = 2
"""The further calls of `sync` that are allowed once a job by steps is over."""


class Synced:
    """The result of `sync`.

    Attributes
    ----------
    model : object
        For a tree of arrays, the new tree. Otherwise the object that was passed.
    objects : tuple
        The other objects, in the order in which they were passed. Trees of arrays and other plain
        values are replaced by the restored ones.
    epochs : int
        The epochs that this worker has done. Those of an update that did not count are taken back,
        and those that the policy ``balanced`` has left out are added, so set the script's counter
        from this number.
    rounds : int
        The rounds in which it has done them.
    is_global : bool
        Whether the model is the global one. It is false between the epochs of one round.
    is_over : bool
        Whether the job has ended, and the model is the final one. Alone, it is never true.
    """

    def __init__(
        self,
        model: Any,
        objects: Sequence[Any],
        epochs: int,
        rounds: int,
        *,
        is_global: bool = True,
        is_over: bool = False,
    ) -> None:
        self._model = model
        self._objects = tuple(objects)
        # `_SyncLoop` uses this to find out which results the script has ignored.
        self._unread = {"model", "objects", "epochs"}
        self._epochs = epochs
        self.rounds = rounds
        self.is_global = is_global
        self.is_over = is_over

    @property
    def model(self) -> Any:
        """The model to go on with."""
        self._unread.discard("model")
        return self._model

    @property
    def objects(self) -> Any:
        """The other objects to go on with."""
        self._unread.discard("objects")
        return self._objects

    @property
    def epochs(self) -> int:
        """The position to go on from, in epochs."""
        self._unread.discard("epochs")
        return self._epochs


class EpochsAlone:
    """Counts the epochs of a script that runs without a job."""

    done = -1
    """The first call of `sync` comes before any training."""


def sync(
    model: Any,
    *objects: Any,
    samples: int | None = None,
    evaluate: Callable[..., Mapping[str, Any] | Evaluated] | None = None,
    share: Share | None = None,
    agree: Any = None,
) -> Synced:
    """Exchange the model for the global one. If the script runs alone, only count the calls.

    Inside `epochs`, call ``sync(model)`` after an epoch's training. The validation and checkpoints
    that follow then see the global model, in the last epoch of each round. In a job by steps, it
    may also end the body of a loop over `batches`. It exchanges the model at a round's last step.

    Without `epochs`, call it once before training, which loads the global model and restores the
    objects, and then at the end of each epoch, after the scheduler's step. An epoch is whatever the
    script does between two calls. Stop when the result says that the job is over. See
    docs/guides/scripts.md.

    Parameters
    ----------
    model : torch.nn.Module or tree of arrays
        A tree consists of dicts, lists, tuples or dataclasses, with arrays as its leaves. Modules
        and NumPy arrays are updated in place. For other arrays, such as JAX's, go on with the
        result's ``model``.
    *objects
        As for `epochs`. Later calls may leave them out. Without `epochs`, they may also be plain
        values that can be pickled, such as an optimizer's state or a random key: pass these in
        every call, and go on with the result's ``objects``.
    samples : int, optional
        As for `epochs`.
    evaluate : callable, optional
        As for `epochs`. For a model that is not updated in place, it must take the model.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool, optional
        As for `epochs`. It is read in the first call.
    agree : JSON-like value, or mapping of names to such values, optional
        As for `epochs`. It is read in the first call.

    Returns
    -------
    Synced
        The model, and the position in the job.

    Raises
    ------
    TaskSetupError
        In a job: the arguments differ from those of the first call or of `epochs`, the script has
        ignored a new tree, or it keeps training after the job is over.

    Examples
    --------
    A loop that counts steps, and takes 100 of them for an epoch:

    >>> import fedcore
    >>> import numpy as np
    >>> model = {"w": np.zeros(1)}
    >>> step = 100 * fedcore.sync(model, samples=1000).epochs
    >>> while step < 300:
    ...     model["w"] += 0.01 * (1 - model["w"])
    ...     step += 1
    ...     if step % 100 == 0:
    ...         synced = fedcore.sync(model)
    ...         step = 100 * synced.epochs
    ...         if synced.is_over:
    ...             break
    """
    job = current_job()
    if job is None:
        EpochsAlone.done += 1
        return Synced(model, objects, epochs=EpochsAlone.done, rounds=EpochsAlone.done)

    loop = current_loop()
    if loop is None:
        loop = _SyncLoop(model, objects, samples, evaluate, share, agree)
    else:
        loop.model.rebind(model)
        _update_options(loop, samples, evaluate, share, agree)
    if isinstance(loop, _SyncLoop):
        return loop.sync(objects)

    # The call is inside `fedcore.epochs`.
    _check_passed_before(objects, loop.objects)
    check_loads_in_place(loop)
    loop.pause()
    return _result(loop, objects)


def check_loads_in_place(loop: Loop) -> None:
    """Refuse a model that `fedcore.epochs` could not hand back to the script."""
    if not loop.model.loads_in_place:
        raise TaskRefusedError(
            "fedcore.epochs cannot update this model in place; use only fedcore.sync, which "
            "returns the new one"
        )


def _update_options(
    loop: Loop, samples: int | None, evaluate: Any, share: Share | None, agree: Any
) -> None:
    """Apply the options of a call that is not the first."""
    # The worker has registered with these options, so a later call cannot introduce one.
    for name, value in {"evaluate": evaluate, "share": share, "agree": agree}.items():
        if value is not None and getattr(loop, name) is None:
            raise TaskRefusedError(f"pass {name} to fedcore.epochs or the first fedcore.sync")
    if evaluate is not None:
        loop.evaluate = evaluate
    if samples is not None:
        loop.set_samples(samples)


def _check_passed_before(objects: Sequence[Any], earlier: Sequence[Any]) -> None:
    """Raise `TaskRefusedError` for an object whose state the loop does not keep."""
    passed = unwrap_loaders(objects)
    identities = set(map(id, without_schedules(earlier)))
    for value in without_schedules(passed):
        if id(value) not in identities:
            raise TaskRefusedError(
                f"this {type(value).__name__} was not passed to fedcore.epochs or the first "
                "fedcore.sync, so a restart would lose it"
            )


def _result(loop: Loop, objects: Sequence[Any]) -> Synced:
    """Return the result of `sync` at the loop's current position."""
    position = loop.position
    return Synced(
        loop.model.value,
        objects,
        position.epoch,
        position.rounds,
        is_global=loop.is_global,
        is_over=loop.is_over,
    )


class _PlainValues:
    """The objects that cannot be restored in place, by their position among the arguments."""

    def __init__(self, objects: Sequence[Any]) -> None:
        self.by_position = {}
        for position, value in enumerate(objects):
            if value is not None and not has_state(value):
                self.by_position[position] = value

    def state_dict(self) -> dict[int, Any]:
        return self.by_position

    def load_state_dict(self, state: dict[int, Any]) -> None:
        self.by_position = state


class _SyncStage(Enum):
    """What the latest call of `sync` has told a script that has no other loop."""

    NEW = auto()  # nothing yet
    STARTED = auto()  # where to begin
    TRAINING = auto()  # where to go on after an epoch
    OVER = auto()  # that the job has ended


_STAGE_AFTER_CALL = {
    _SyncStage.NEW: _SyncStage.STARTED,
    _SyncStage.STARTED: _SyncStage.TRAINING,
    _SyncStage.TRAINING: _SyncStage.TRAINING,
    _SyncStage.OVER: _SyncStage.OVER,
}
"""The stage after a call, unless the job has ended during it."""


class _SyncLoop(Loop):
    """The loop of a script that only calls `sync`."""

    def __init__(
        self,
        model: Any,
        objects: Sequence[Any],
        samples: int | None,
        evaluate: Any,
        share: Share | None,
        agree: Any,
    ) -> None:
        job = current_job()
        assert job is not None
        passed = unwrap_loaders(list(filter(has_state, objects)))
        self._plain = _PlainValues(objects)
        """The objects that cannot be restored in place. The loop saves them as one more object."""
        self._sync_stage = _SyncStage.NEW
        self._unread: set[str] = set()
        """The attributes of the latest result that the script has not read."""
        # With a tree, the variables hold the model, and the script passes whatever else it needs.
        self.keeps_variables = hasattr(model, "load_state_dict")
        stateful = [self._plain, *with_schedules(passed, job.length)]
        super().__init__(
            model, *stateful, samples=samples, evaluate=evaluate, share=share, agree=agree
        )

    def sync(self, objects: Sequence[Any]) -> Synced:
        """End the current epoch, if there is one, and wait until the script may go on.

        *Plain values* are the ``objects`` that cannot be restored in place, such as a random key.
        The script passes them in every call, and takes them back from the result.
        """
        # 1. Refuse a script that would lose state, or never stop.
        plain = _PlainValues(objects).by_position
        if plain.keys() != self._plain.by_position.keys():
            raise TaskRefusedError("pass the same plain values to every call of fedcore.sync")
        _check_passed_before(list(filter(has_state, objects)), self.objects)
        self._check_result_was_used()
        self._refuse_endless_training()

        # 2. End the step or the epoch. At the end of a round, this waits for the next model.
        self._plain.by_position = plain
        if self.is_between_steps:
            self.batches.sync()
        else:
            self.advance()
        # Note whether this was the script's first call (STARTED) or a later one (TRAINING).
        next_stage = _STAGE_AFTER_CALL[self._sync_stage]
        self._sync_stage = _SyncStage.OVER if self.is_over else next_stage

        # 3. The loop may have restored earlier plain values, which replace those that were passed.
        restored = dict(enumerate(objects)) | self._plain.by_position
        result = _result(self, list(restored.values()))
        # Share the result's set of unread attributes, so the next call sees what was ignored.
        self._unread = result._unread  # noqa: SLF001 - private only to users
        return result

    @property
    def follows_epochs(self) -> bool:
        """Whether the script has read `Synced.epochs` after its latest call, and not only once."""
        return self._sync_stage is _SyncStage.TRAINING and "epochs" not in self._unread

    def can_rejoin(self) -> bool:
        """Return False if the script has plain values, which may count its steps."""
        return super().can_rejoin() and not self._plain.by_position

    def sees_state_between_batches(self) -> bool:
        """Return False if the script has values that reach the loop only with the next `sync`."""
        if isinstance(self.model, TreeModel) or self._plain.by_position:
            return False
        return super().sees_state_between_batches()

    def _check_result_was_used(self) -> None:
        """Refuse a script that has trained on with its local arrays instead of the new ones."""
        if "model" in self._unread and not self.model.loads_in_place:
            raise TaskRefusedError("go on with the new tree in fedcore.sync(...).model")
        if "objects" in self._unread and self._plain.by_position:
            raise TaskRefusedError("go on with the restored values in fedcore.sync(...).objects")

    def _refuse_endless_training(self) -> None:
        """Stop a script that would train on for long after the job is over.

        After a restart or missed rounds, a script's loop may have epochs left when the job ends. It
        may run them, and gets the final model again after each.
        """
        if self._sync_stage is not _SyncStage.OVER:
            return
        if self.job.steps:
            # Each call of `sync` counts as an epoch. Allow for one in the last batch, one after the
            # batches, and one after the loop.
            limit: float = self.position.epoch + _CALLS_AFTER_STEPS
        else:
            limit = self.job.epochs or 0
        if self.epochs_run >= limit:
            raise TaskRefusedError(
                "the script trains on after the job's last round; size its loop with {epochs}, or "
                "stop when fedcore.sync(...).is_over"
            )
