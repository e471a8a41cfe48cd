"""One round of local training, which is the same for a `TorchTask`, a script and a trainer.

Whoever runs the loop tells the `LocalRound` of each step, and asks it when to stop. Around a step,
things happen in this order:

1. The `GradientRule` objects correct the gradients: FedProx, and then SCAFFOLD.
2. The optimizer takes the step, and it is counted.
3. The progress is reported, and the worker may end the round early.

This module needs no framework. The rules for PyTorch are in `fedcore.tasks.torch`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.tasks.task import Weights, Work


@dataclass
class Position:
    """How far a training has come."""

    epoch: int = 0
    """Completed epochs."""
    batch: int = 0
    """Completed batches of the current epoch."""
    step: int = 0
    """Optimizer steps in all epochs."""


class GradientRule:
    """Changes the gradients of one round. Create it when the global model has been loaded."""

    def correct(self, optimizer: Any) -> None:
        """Change the gradients that an optimizer is about to use."""

    def penalty(self, optimizer: Any) -> Any:  # noqa: ARG002 - for subclasses
        """Return the term of the loss that `correct` has added the gradient of."""
        return 0.0

    def save(self) -> Any:
        """Return what the rule has learned from the round's steps so far, as a JSON value."""

    def restore(self, saved: Any) -> None:
        """Go on from a result of `save`."""

    def finish(self) -> Weights:
        """End the round, and return any arrays to send with the model."""
        return {}


class LocalRound:
    """Applies the rules of a round, and decides when it is over.

    Parameters
    ----------
    work : Work
        It gets the progress, and says whether to stop early.
    steps : int or None
        The length of the round. None: it lasts for ``work.epochs``, which is a whole number.
    rules : sequence of GradientRule
        In the order in which they apply.
    position : Position, optional
        Where the round begins. It is advanced in place.
    """

    def __init__(
        self,
        work: Work,
        steps: int | None,
        rules: Sequence[GradientRule] = (),
        position: Position | None = None,
    ) -> None:
        self.work = work
        self.steps = steps
        self.position = Position() if position is None else position
        self.batches_per_epoch: int | None = None
        """If it is known, a round by epochs can send a part of an epoch as its update."""
        self.was_stopped = False
        """Whether the worker has ended the round early."""
        self._rules = rules
        self._first_epoch = self.position.epoch
        self._first_step = self.position.step

    @property
    def counts_steps(self) -> bool:
        """Whether the round's length is a number of steps, and not of whole epochs."""
        return self.steps is not None

    @property
    def steps_taken(self) -> int:
        """The steps of this round so far."""
        return self.position.step - self._first_step

    @property
    def is_at_start(self) -> bool:
        """Whether neither a step nor an epoch of this round has ended."""
        return not self.steps_taken and self.position.epoch == self._first_epoch

    @property
    def epochs_left(self) -> int:
        """The epochs that a round by epochs has yet to complete."""
        return self._first_epoch + round(self.work.epochs) - self.position.epoch

    @property
    def stops_within_epochs(self) -> bool:
        """Whether the fraction that is done is known after each step."""
        return self.counts_steps or self.batches_per_epoch is not None

    @property
    def knows_fraction(self) -> bool:
        """Whether the fraction that is done is known now, so that the round could end early."""
        return self.stops_within_epochs or not self.position.batch

    @property
    def is_over(self) -> bool:
        """Whether the training has to end now."""
        if self.was_stopped:
            return True
        if self.steps is None:
            return self.epochs_left <= 0
        return self.steps_taken >= self.steps

    def correct_gradients(self, optimizer: Any) -> None:
        """Apply the rules. Call it once before each step of each optimizer."""
        for rule in self._rules:
            rule.correct(optimizer)

    def penalty(self, optimizer: Any) -> Any:
        """Return what the rules add to the loss, which a line search has to know."""
        return sum(rule.penalty(optimizer) for rule in self._rules)

    def end_step(self) -> None:
        """Count a step, and find out whether to stop."""
        self.position.step += 1
        self._report()

    def end_epoch(self) -> None:
        """Count an epoch, and in a round by epochs, find out whether to stop."""
        self.position.epoch += 1
        self.position.batch = 0
        # The last report of a round that was stopped gives its update's weight, so it must stand.
        if not self.counts_steps and not self.was_stopped:
            self._report()

    def save_rules(self) -> list[Any]:
        """Return the rules' part of a checkpoint, as JSON values."""
        return [rule.save() for rule in self._rules]

    def restore_rules(self, saved: Sequence[Any]) -> None:
        """Go on from a result of `save_rules`."""
        for rule, state in zip(self._rules, saved, strict=True):
            rule.restore(state)

    def finish(self) -> Weights:
        """Return the arrays that the rules send with the model."""
        arrays: Weights = {}
        for rule in self._rules:
            arrays |= rule.finish()
        return arrays

    def _report(self) -> None:
        """Report the progress, and note whether the worker ends the round early."""
        self.work.report(self._fraction_done())
        if self.knows_fraction:
            self.was_stopped = self.work.should_stop()
        else:
            # The update's weight would be unknown, which matters only if it is still wanted.
            self.was_stopped = self.work.superseded()

    def _fraction_done(self) -> float:
        """Return how much of the round is done, from 0 to 1; of a stream, only whole epochs."""
        if self.steps is not None:
            return min(self.steps_taken / self.steps, 1.0)
        epochs = float(self.position.epoch - self._first_epoch)
        if self.batches_per_epoch:
            # Add the part of the current epoch: at most 1, as a stream's length may be an estimate.
            epochs += min(self.position.batch / self.batches_per_epoch, 1.0)
        return min(epochs / self.work.epochs, 1.0)
