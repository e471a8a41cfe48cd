"""A script's model as named arrays. `torch_model` extends this for PyTorch."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.integrations.scripts.checks.saved_models import MARKER_VALUES, choose_marker_tensor
from fedcore.integrations.scripts.script_side.trees import map_leaves, named_leaves
from fedcore.protocol.caveats import CaveatList
from fedcore.protocol.strategy import CONTROL_PREFIX
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.tasks.local_round import GradientRule, LocalRound
    from fedcore.tasks.task import Weights, Work


class ScriptModel:
    """A model whose ``state_dict`` is a dict of numpy arrays."""

    value: Any
    """What the script has passed as its model."""
    loads_in_place = True
    """Whether `load` changes the object that the script holds, instead of replacing `value`."""
    is_sharded = False
    """Whether each of the worker's processes has only a part of the model."""
    has_personal_head = False
    """Whether the last layer stays at the worker, so that each site may have its own classes."""
    personal: Sequence[str] = ()
    frozen: Sequence[str] = ()
    """The names of the tensors that are not sent."""

    def __init__(self, model: Any) -> None:
        self.value = model
        self.roles: dict[str, str] = dict(model.roles()) if hasattr(model, "roles") else {}
        self.fingerprint: str = model.fingerprint() if hasattr(model, "fingerprint") else ""

    def check_proximal_term(self, mu: float) -> None:
        """Raise `TaskRefusedError` if FedProx with this coefficient would have no effect."""
        if mu:
            raise TaskRefusedError(
                "workload.proximalMu needs a PyTorch module; remove it, and add the term to your "
                "loss"
            )

    def gradient_rules(self, work: Work, mu: float, state: Weights) -> list[GradientRule]:  # noqa: ARG002 - for `TorchModel`
        """Return the rules for a round from the loaded model, or raise `TaskRefusedError`.

        They keep their arrays in ``state``.
        """
        if any(name.startswith(CONTROL_PREFIX) for name in work.extra):
            raise TaskRefusedError("SCAFFOLD needs a PyTorch module; remove spec.strategy")
        return []

    def follow(self, local_round: LocalRound | None) -> None:
        """Apply the rules of a round to the script's steps from now on, or no rules."""

    def report_steps(self, on_step: Callable[[], None]) -> bool:  # noqa: ARG002 - for `TorchModel`
        """Call ``on_step`` after each step that counts; return False if steps cannot be seen."""
        return False

    def caveats(self) -> CaveatList:
        """Return what is wrong with the model before any training."""
        return CaveatList()

    def rebind(self, model: Any) -> None:
        """Accept the model of a later call of `fedcore.sync`, or raise `TaskRefusedError`."""
        if _identity(model) != _identity(self.value):
            raise TaskRefusedError(
                "fedcore.sync got a different model than before; pass the same one to every call, "
                "and to fedcore.epochs, and change it only in place; with fedcore.federate, "
                "remove the call"
            )
        self.value = model

    def must_change(self, rounds: int) -> bool:  # noqa: ARG002 - a trainer trains its own model
        """Return whether training must have changed the model in the last of so many rounds."""
        return False

    def weights(self) -> Weights:
        """Return the arrays that are sent."""
        return {name: np.asarray(leaf) for name, leaf in named_leaves(self._tree()).items()}

    def _tree(self) -> Any:
        return self.value.state_dict()

    def load(self, weights: Weights) -> None:
        """Copy arrays with the names, shapes and dtypes of `weights` into the model."""
        state = self.value.state_dict()
        check_shapes(named_leaves(state), weights)
        # The model may keep the arrays, whose file the worker will overwrite.
        copies = map_leaves(lambda name, _array: np.array(weights[name]), state)
        self.value.load_state_dict(copies)

    def before_send(self) -> list[str]:
        """Check a round's training, and return the names of the tensors that should change."""
        return list(self._trained_arrays())

    def has_stepped(self) -> bool:
        """Return whether an optimizer is known to have taken a step since `load`."""
        return False

    def has_unsaved_optimizer(self) -> bool:
        """Return whether an optimizer with a state has stepped that the script has not passed."""
        return False

    def is_replaceable(self) -> bool:
        """Return whether a new process with the global model would train the same tensors."""
        return True

    def has_uneven_inputs(self) -> bool:
        """Return whether the script lets its processes take different numbers of steps."""
        return False

    def has_local_average(self) -> bool:
        """Return whether the script is known to keep a moving average of its local weights."""
        return False

    def marker(self) -> bytes:
        """Return the bytes by which the current weights can be recognized in a file."""
        arrays = self._trained_arrays()
        name = choose_marker_tensor({name: array.size for name, array in arrays.items()})
        return b"" if name is None else arrays[name].flat[:MARKER_VALUES].tobytes()

    def all_markers(self) -> list[bytes]:
        """Return a `marker` for each trained tensor."""
        return [array.flat[:MARKER_VALUES].tobytes() for array in self._trained_arrays().values()]

    def differing_tensors(self, loaded: Weights) -> list[str]:
        """Return the names of the tensors that have changed since these arrays were loaded.

        The arrays have the model's shapes, and are rounded to its dtypes.
        """
        return [
            name
            for name, array in self.weights().items()
            if name in loaded and not np.array_equal(array, loaded[name].astype(array.dtype))
        ]

    def saving_line(self) -> str:
        """Return a line of Python that would save such a model."""
        return getattr(self.value, "saving_line", 'pickle.dump(model, open("model.pkl", "wb"))')

    def _trained_arrays(self) -> Weights:
        return {
            name: array
            for name, array in self.weights().items()
            if array.dtype.kind == "f" and name not in self.roles
        }

    def memory(self) -> Weights:
        """Return those of `weights` that may be overwritten with the values for `load`."""
        return {}

    def reshard(self) -> None:
        """Let a sharded model drop the parameters that it has gathered."""

    def drop_gradients(self) -> None:
        """Free the gradients, if the model has any."""

    def release(self) -> None:
        """Leave the model to the code after the loop."""

    def evaluating(self) -> AbstractContextManager[object]:
        """Return the context in which the model is evaluated."""
        return nullcontext()

    def state_dict(self) -> object:
        """Return what may change in the model and is not sent."""
        return None

    def load_state_dict(self, state: Any) -> None:
        """Restore what `state_dict` has returned."""


class TreeModel(ScriptModel):
    """A model that is a tree of arrays. Its numpy arrays are updated in place."""

    def __init__(self, tree: Any) -> None:
        super().__init__(tree)
        self.rebind(tree)

    def rebind(self, model: Any) -> None:
        """Go on with this tree, since training may create a new one in each step."""
        self.value = model
        leaves = named_leaves(model).values()
        # An array that is in the tree twice, such as initial zeros, has to take two values.
        has_repeats = len(set(map(id, leaves))) < len(leaves)
        self.loads_in_place = all(map(_is_writable, leaves)) and not has_repeats

    def must_change(self, rounds: int) -> bool:
        """Return whether this is the first round. In later ones, the model may have converged."""
        return rounds == 1

    def _tree(self) -> Any:
        return self.value

    def load(self, weights: Weights) -> None:
        """Take arrays with the names, shapes and dtypes of `weights` as the new leaves."""
        leaves = named_leaves(self.value)
        check_shapes(leaves, weights)
        if self.loads_in_place:
            for name, leaf in leaves.items():
                leaf[...] = weights[name]
        else:
            self.value = map_leaves(lambda name, leaf: _copy_like(weights[name], leaf), self.value)


def _is_writable(leaf: Any) -> bool:
    return isinstance(leaf, np.ndarray) and leaf.flags.writeable


def _copy_like(array: Any, leaf: Any) -> Any:
    """Return a copy of an array with the kind, dtype and device of a leaf."""
    copy = np.array(array, leaf.dtype)
    if isinstance(leaf, np.ndarray | np.generic):
        return copy
    return leaf.__array_namespace__().asarray(copy, device=leaf.device)


def check_shapes(leaves: dict[str, Any], weights: Weights) -> None:
    """Raise `TaskRefusedError` unless a script's arrays have the global model's names and shapes.

    Their dtypes may differ.
    """
    name = find_mismatch(leaves, weights)
    if name is not None:
        raise TaskRefusedError(
            f"the script's model and the global model differ in the tensor {name!r}, so the sites "
            "have built different models, or the job started from another one; set the model's "
            "sizes in the script or its args, not from a site's data"
        )


def find_mismatch(leaves: dict[str, Any], weights: Weights) -> str | None:
    """Return the name of an array that one model lacks, or has in another shape."""
    local_shapes = {(name, leaf.shape) for name, leaf in leaves.items()}
    global_shapes = {(name, array.shape) for name, array in weights.items()}
    return min((name for name, _ in local_shapes ^ global_shapes), default=None)


def _identity(model: Any) -> set[int]:
    """Return what stays the same if a model is wrapped, for example to run on several devices."""
    if hasattr(model, "parameters"):
        return set(map(id, model.parameters()))
    return {id(model)}
