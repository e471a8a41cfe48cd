"""Write a network in the ONNX format."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.extras import install_hint
from fedcore.analyses.network.layers import list_layers
from fedcore.analyses.tables.encoding import DESCRIPTION, ModelDescription

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_OPSET = 13
"""An old version, so that old runtimes load the model too."""
_LAST_OPERATION = {"regression": "Identity", "binary": "Sigmoid", "multiclass": "Softmax"}


def to_onnx(weights: Weights) -> bytes:
    """Return a graph from ``features``, float32 of shape (rows, features), to ``predictions`` of
    shape (rows, outputs).

    Raises
    ------
    ImportError
        onnx is not installed.
    """
    try:
        from onnx import TensorProto, helper, numpy_helper
    except ImportError as error:
        raise ImportError(f"exporting a network needs onnx; {install_hint('onnx')}") from error

    description = ModelDescription.from_tensor(weights[DESCRIPTION])
    center, scale = description.scales.get(description.target, (0, 1))
    *hidden, last = list_layers(weights)
    nodes, tensors, source = [], [], "features"
    for number, (weight, bias) in enumerate([*hidden, (scale * last[0], center + scale * last[1])]):
        layer = f"layer{number}"
        own = {f"{layer}.weight": weight, f"{layer}.bias": bias}
        tensors += [
            numpy_helper.from_array(array.astype(np.float32), name) for name, array in own.items()
        ]
        nodes.append(helper.make_node("Gemm", [source, *own], [layer]))
        operation, source = (
            ("Tanh", f"{layer}.tanh")
            if number < len(hidden)
            else (_LAST_OPERATION[description.objective], "predictions")
        )
        nodes.append(helper.make_node(operation, [layer], [source]))
    features = helper.make_tensor_value_info(
        "features", TensorProto.FLOAT, ["rows", len(description.one_hot_names())]
    )
    predictions = helper.make_tensor_value_info(
        "predictions", TensorProto.FLOAT, ["rows", len(description.outputs)]
    )
    graph = helper.make_graph(nodes, "network", [features], [predictions], tensors)
    model = helper.make_model_gen_version(
        graph, producer_name="FedCore", opset_imports=[helper.make_opsetid("", _OPSET)]
    )
    return bytes(model.SerializeToString())
