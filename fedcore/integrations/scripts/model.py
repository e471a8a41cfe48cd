"""A script's model that consists of numpy arrays. `torch_model` extends it for PyTorch."""

from __future__ import annotations

from collections.abc import MutableMapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights


class ScriptModel:
    """A model that is a dict of numpy arrays, or an object whose ``state_dict`` is one."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self.roles: dict[str, str] = dict(model.roles()) if hasattr(model, "roles") else {}
        self.fingerprint: str = model.fingerprint() if hasattr(model, "fingerprint") else ""

    @property
    def has_trained_other(self) -> bool:
        """Whether, since `load`, an optimizer has stepped parameters that the script has not passed
        to its loop.
        """
        return False

    def weights(self) -> Weights:
        """Return the arrays that are sent, with the model's own shapes and dtypes."""
        arrays = (
            self._model if isinstance(self._model, MutableMapping) else self._model.state_dict()
        )
        if wrong := [name for name, array in arrays.items() if not isinstance(array, np.ndarray)]:
            raise TaskSetupError(
                f"the model's {wrong[0]!r} is not a numpy array; pass a torch.nn.Module itself, "
                "or a dict of numpy arrays"
            )
        return dict(arrays)

    def load(self, weights: Weights) -> None:
        """Copy arrays with the names, shapes and dtypes of `weights` into the model."""
        own = self.weights()
        shapes = {(name, array.shape) for name, array in own.items()} ^ {
            (name, array.shape) for name, array in weights.items()
        }
        if shapes:
            raise TaskSetupError(
                f"the script's model and the global model differ in the tensor {min(shapes)[0]!r}"
            )
        if isinstance(self._model, MutableMapping):
            for name, array in weights.items():
                own[name][...] = array
        else:
            self._model.load_state_dict(weights)

    def memory(self) -> Weights:
        """Return the arrays that may be overwritten with the values for `load`, with the shapes and
        dtypes of `weights`.
        """
        return {}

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
