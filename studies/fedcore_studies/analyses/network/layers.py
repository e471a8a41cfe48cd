"""A multilayer perceptron with tanh activations.

Layer ``N``, counted from 0, has the float32 tensors ``layerN.weight`` of shape (inputs, outputs)
and ``layerN.bias`` of shape (outputs,).
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.tables.encoding import ModelDescription


def new_layers(sizes: Sequence[int], seed: int) -> Weights:
    """Return float32 layers whose shapes connect these numbers of units, initialized as by Glorot
    and Bengio (AISTATS 2010).
    """
    random = np.random.default_rng(seed)
    weights: dict[str, NDArray[np.float32]] = {}
    for number, (inputs, outputs) in enumerate(pairwise(sizes)):
        bound = np.sqrt(6 / (inputs + outputs))
        weight = random.uniform(-bound, bound, (inputs, outputs))
        weights[f"layer{number}.weight"] = weight.astype(np.float32)
        weights[f"layer{number}.bias"] = np.zeros(outputs, np.float32)
    return weights


def list_layers(weights: Weights) -> list[tuple[NDArray[Any], NDArray[Any]]]:
    """Return the weight and the bias of each layer, with the shapes and dtypes of the module's
    docstring.
    """
    count = sum(name.endswith(".weight") for name in weights)
    return [
        (weights[f"layer{number}.weight"], weights[f"layer{number}.bias"])
        for number in range(count)
    ]


def forward(weights: Weights, features: NDArray[np.float32]) -> list[NDArray[np.float64]]:
    """Return the input of each layer and the output of the last, as float64 of shape
    (rows, units).
    """
    *hidden, (last_weight, last_bias) = list_layers(weights)
    activations = [features.astype(np.float64)]
    for weight, bias in hidden:
        activations.append(np.tanh(activations[-1] @ weight + bias))
    return [*activations, activations[-1] @ last_weight + last_bias]


def descend(
    weights: Weights,
    inputs: Sequence[NDArray[np.float64]],
    gradient: NDArray[np.float64],
    learning_rate: float,
) -> None:
    """Take a step in place, given the layers' inputs and the loss's gradient at the output, as
    float64 of shape (rows, units).
    """
    for (weight, bias), activation in zip(list_layers(weights)[::-1], inputs[::-1], strict=True):
        below = gradient @ weight.T * (1 - activation**2)
        weight[:] -= learning_rate * activation.T @ gradient
        bias[:] -= learning_rate * gradient.sum(axis=0)
        gradient = below


def network_margins(
    weights: Weights, description: ModelDescription, features: NDArray[np.float32]
) -> NDArray[np.float64]:
    """Return logits, or values in the target's unit, as float64 of shape (rows, outputs)."""
    center, scale = description.scales.get(description.target, (0, 1))
    return center + scale * forward(weights, features)[-1]
