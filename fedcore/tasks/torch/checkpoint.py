"""The state of a `TorchTask`'s training within a round, as named arrays."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedcore._util.process.log import log_event
from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.torch.devices import get_generator_states, set_generator_states
from fedcore.tasks.torch.optimizer_state import restore_optimizer, save_optimizer
from fedcore.tasks.torch.state import to_array

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.tasks.local_round import LocalRound
    from fedcore.tasks.task import Weights

_TENSOR = "tensor/"
_GENERATOR = "generator/"
_LOSS_SUM = "loss_sum"
_NUMBERS = "numbers"
"""The array with all that is no tensor, as JSON."""


@dataclass(slots=True)
class TrainingState:
    """All that changes during the steps of a round."""

    read_tensors: Callable[[], Mapping[str, Tensor]]
    """Returns the module's tensors that may change. A forward pass may replace a buffer."""
    optimizer: torch.optim.Optimizer
    initial_groups: Sequence[Mapping[str, Any]]
    local_round: LocalRound
    loss_sum: Tensor
    """It stays on the device: reading it would wait for the GPU after each batch."""
    samples: int = 0
    """The samples of the steps so far."""

    def to_arrays(self) -> Weights:
        """Return the state, or nothing if it cannot be read."""
        try:
            arrays = save_optimizer(self.optimizer, self.initial_groups)
        except TaskSetupError as error:
            log_event("optimizer_not_saved", at="warning", why=error.message)
            return {}
        for name, tensor in self.read_tensors().items():
            arrays[_TENSOR + name] = to_array(tensor)
        for device, state in get_generator_states().items():
            arrays[_GENERATOR + device] = to_array(state)
        arrays[_LOSS_SUM] = to_array(self.loss_sum)

        numbers = {
            "steps": self.local_round.position.step,
            "samples": self.samples,
            "rules": self.local_round.save_rules(),
            "python": random.getstate(),
            "numpy": np.random.get_state(),  # noqa: NPY002 - datasets draw from it
        }
        text = json.dumps(numbers, default=np.ndarray.tolist)
        arrays[_NUMBERS] = np.frombuffer(text.encode(), np.uint8)
        return arrays

    @torch.no_grad()
    def restore(self, arrays: Weights) -> None:
        """Go to the state that `to_arrays` has returned."""
        restore_optimizer(self.optimizer, arrays)
        for name, tensor in self.read_tensors().items():
            tensor.copy_(torch.from_numpy(arrays.pop(_TENSOR + name)))
        self.loss_sum.copy_(torch.from_numpy(arrays[_LOSS_SUM]))

        numbers = json.loads(arrays[_NUMBERS].tobytes())
        self.local_round.position.step = numbers["steps"]
        self.samples = numbers["samples"]
        self.local_round.restore_rules(numbers["rules"])

        version, words, next_gaussian = numbers["python"]
        random.setstate((version, tuple(words), next_gaussian))
        np.random.set_state(tuple(numbers["numpy"]))  # noqa: NPY002 - as above
        generators = {
            name.removeprefix(_GENERATOR): torch.from_numpy(array)
            for name, array in arrays.items()
            if name.startswith(_GENERATOR)
        }
        set_generator_states(generators)


def count_saved_steps(arrays: Weights) -> int:
    """Return the steps behind a result of `TrainingState.to_arrays`."""
    if not arrays:
        return 0
    return int(json.loads(arrays[_NUMBERS].tobytes())["steps"])
