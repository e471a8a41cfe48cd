"""Keep the privacy accounting of a script that trains with Opacus, without importing Opacus.

Opacus's accountant lives in the script's memory, so a restart would reset it. It cannot be part of
the client state either: that is rolled back if an update does not count, although the update has
left the worker. So the script counts its steps (`OpacusTraining`), and the worker keeps the count
in a file that only grows (`StepLedger`).

FedCore cannot check that a script clips and samples correctly. The epsilon is therefore reported as
the script's claim (`fedcore.privacy.rounds.PrivacyClaims`).
"""

from __future__ import annotations

import math
from collections import Counter
from inspect import getclosurevars
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.sync import write_atomically
from fedcore.protocol.privacy_delta import DEFAULT_DELTA
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.known_faults import refuse_faults
from fedcore.tasks.seeds import unpredictable_generator

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

History = list[tuple[float, float, int]]
"""Noise multiplier, sample rate and number of steps, as in an accountant of Opacus."""

_SCHEDULED = {"noise_multiplier", "max_grad_norm", "last_epoch"}
_NOT_ACCOUNTED = (
    "Opacus's steps cannot be counted; call make_private once, pass its optimizer to FedCore, and "
    "take every step with it, inside the loop"
)


class PrivacySpent(NamedTuple):
    """All steps of a worker's script so far, and their epsilon at `DEFAULT_DELTA`."""

    history: History
    epsilon: float


def is_from_opacus(value: object) -> bool:
    """Return whether a value is an instance of a class of Opacus, or of a subclass."""
    return any(base.__module__.startswith("opacus.") for base in type(value).__mro__)


def poisson_sampler(loader: object) -> Any:
    """Return the sampler of Opacus from which a ``DataLoader`` draws its batches, or None."""
    sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(sampler, "sampler", sampler)  # a BatchMemoryManager wraps it
    return sampler if is_from_opacus(sampler) else None


class OpacusState:
    """The client state of an optimizer, scheduler, accountant or ``PrivacyEngine`` of Opacus.

    Their own ``state_dict`` does not serve: the optimizer's lacks what the schedulers change, a
    scheduler's may hold a lambda, and the accountant's must never be rolled back.
    """

    def __init__(self, owner: Any) -> None:
        self._attributes = vars(owner)
        self._optimizer = self._attributes.get("original_optimizer")

    def state_dict(self) -> tuple[dict[str, Any], Any]:
        """Return the attributes that schedulers change, and the state of an inner optimizer."""
        scheduled = {name: value for name, value in self._attributes.items() if name in _SCHEDULED}
        if self._optimizer is None:
            return scheduled, None
        return scheduled, self._optimizer.state_dict()

    def load_state_dict(self, state: tuple[dict[str, Any], Any]) -> None:
        """Restore what `state_dict` has returned."""
        scheduled, optimizer_state = state
        self._attributes.update(scheduled)
        if self._optimizer is not None:
            self._optimizer.load_state_dict(optimizer_state)


class OpacusTraining:
    """Counts the steps of Opacus's optimizer in the script's process, and keeps its noise secret.

    It takes the model and the other objects of a loop, and does nothing if they do not use Opacus.

    Raises
    ------
    TaskRefusedError
        Opacus's optimizer is not among the objects, has no accountant, or has taken steps already;
        or Opacus computes wrong gradients for a layer.
    """

    def __init__(self, model: Any, objects: Sequence[Any]) -> None:
        self._model = model
        self._steps: Counter[tuple[float, float]] = Counter()
        self._steps_without_noise = 0
        optimizer = _find_optimizer(model, objects)
        self.is_used = optimizer is not None
        if not self.is_used:
            return

        trained_layers = [
            layer
            for layer in model.modules()
            if any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
        ]
        refuse_faults("Opacus", trained_layers)

        # Neither the optimizer nor the loop knows the PrivacyEngine. But the hook that
        # `make_private` attaches refers to the engine's accountant, and to the sample rate.
        self._account_for_step = optimizer.step_hook
        try:
            variables = getclosurevars(self._account_for_step).nonlocals
            self._accountant = variables["self"]
            self._sample_rate = variables["sample_rate"]
        except (TypeError, KeyError):
            raise TaskRefusedError(_NOT_ACCOUNTED) from None
        # Steps before the loop have drawn their noise from the job's public seed, and each restart
        # would repeat them.
        if self._accountant.history:
            raise TaskRefusedError(_NOT_ACCOUNTED)

        optimizer.attach_step_hook(self._count_noisy_step)
        optimizer.original_optimizer.register_step_post_hook(self._count_any_step)

        # Both the noise and the batches must be secret, but the script may seed the global
        # generator, or pass a seeded one. These generators are never saved, so nothing is drawn
        # twice. In secure mode, Opacus reads the system's randomness itself.
        if optimizer.secure_mode:
            return
        optimizer.generator = unpredictable_generator(optimizer.params[0].device)
        for sampler in map(poisson_sampler, objects):
            if sampler is not None:
                sampler.generator = unpredictable_generator()

    def restore(self, history: History) -> None:
        """Add the steps of earlier processes, also to the script's accountant."""
        if self.is_used:
            self._steps |= _to_counts(history)
            self._accountant.history = _to_history(self._steps)

    def spent(self) -> PrivacySpent | None:
        """Return all steps so far and their epsilon, or None before the first step.

        Raises
        ------
        TaskRefusedError
            The model has taken a step that no epsilon covers.
        """
        if not self.is_used:
            _find_optimizer(self._model, [])  # refuses a call of `make_private` inside the loop
        if self._steps_without_noise > 0:
            raise TaskRefusedError(_NOT_ACCOUNTED)
        if not self._steps:
            return None
        # The script may have changed its accountant, for example by loading a checkpoint.
        self.restore([])
        epsilon = self._accountant.get_epsilon(DEFAULT_DELTA)
        # Further digits would only tell the coordinator more about the number of records.
        return PrivacySpent(_to_history(self._steps), math.ceil(100 * epsilon) / 100)

    def _count_noisy_step(self, optimizer: Any) -> None:
        """Count a step to which Opacus has just added noise.

        Opacus does not call this for the partial batches of a ``BatchMemoryManager``.
        """
        if optimizer.noise_multiplier <= 0:
            raise TaskRefusedError("Opacus adds no noise; raise noise_multiplier, or remove Opacus")
        self._account_for_step(optimizer)
        sample_rate = self._sample_rate * optimizer.accumulated_iterations
        self._steps[float(optimizer.noise_multiplier), sample_rate] += 1
        self._steps_without_noise -= 1  # the inner optimizer takes this step next

    def _count_any_step(self, *_arguments: Any) -> None:
        self._steps_without_noise += 1


def _find_optimizer(model: Any, objects: Sequence[Any]) -> Any:
    """Return Opacus's optimizer among a loop's objects, or None if Opacus does not train the model.

    Raises
    ------
    TaskRefusedError
        Opacus trains the model with an optimizer that is not among them.
    """
    # Opacus's optimizer gives each of its parameters this attribute.
    parameters = model.parameters() if hasattr(model, "named_parameters") else ()
    private = {parameter for parameter in parameters if hasattr(parameter, "summed_grad")}
    if not private:
        return None
    for candidate in objects:
        # Accelerate wraps the optimizer, and a scheduler refers to it.
        optimizer = getattr(candidate, "optimizer", candidate)
        if hasattr(optimizer, "noise_multiplier") and private <= set(optimizer.params):
            return optimizer
    raise TaskRefusedError(_NOT_ACCOUNTED)


class StepLedger:
    """The worker's record of its script's steps. Unlike the client state, it is never rolled back.

    Raises
    ------
    TaskRefusedError
        The file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self.spent = PrivacySpent(**load_checked(path.read_bytes()))
        except FileNotFoundError:
            self.spent = PrivacySpent([], 0.0)
        except ValueError:
            raise TaskRefusedError("the privacy ledger is damaged; restore it", str(path)) from None

    def record(self, spent: PrivacySpent) -> None:
        """Store the script's totals durably. Whatever it reports, no figure decreases."""
        steps = _to_counts(self.spent.history) | _to_counts(spent.history)
        self.spent = PrivacySpent(_to_history(steps), max(self.spent.epsilon, spent.epsilon))
        write_atomically(self._path, dump_checked(self.spent._asdict()))


def _to_counts(history: History) -> Counter[tuple[float, float]]:
    return Counter({(noise, rate): steps for noise, rate, steps in history})


def _to_history(counts: Counter[tuple[float, float]]) -> History:
    return [(noise, rate, steps) for (noise, rate), steps in counts.items()]
