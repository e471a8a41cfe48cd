"""Write a network in the ONNX format."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.extras import install_hint
from fedcore_studies.analyses.network.layers import list_layers
from fedcore_studies.analyses.tables.encoding import DESCRIPTION, ModelDescription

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
    layers = list_layers(weights)

    # The last layer also converts a number back to the target's unit.
    center, scale = description.scales.get(description.target, (0, 1))
    weight, bias = layers[-1]
    layers[-1] = (scale * weight, center + scale * bias)

    nodes = []
    tensors = []
    source = "features"
    for number, (weight, bias) in enumerate(layers):
        layer = f"layer{number}"
        tensors.append(numpy_helper.from_array(weight, f"{layer}.weight"))
        tensors.append(numpy_helper.from_array(bias, f"{layer}.bias"))
        nodes.append(
            helper.make_node("Gemm", [source, f"{layer}.weight", f"{layer}.bias"], [layer])
        )
        if number < len(layers) - 1:
            source = f"{layer}.tanh"
            nodes.append(helper.make_node("Tanh", [layer], [source]))
    nodes.append(helper.make_node(_LAST_OPERATION[description.objective], [layer], ["predictions"]))

    inputs = len(weights["layer0.weight"])
    outputs = len(description.outputs)
    features = helper.make_tensor_value_info("features", TensorProto.FLOAT, ["rows", inputs])
    predictions = helper.make_tensor_value_info("predictions", TensorProto.FLOAT, ["rows", outputs])
    graph = helper.make_graph(nodes, "network", [features], [predictions], tensors)
    model = helper.make_model_gen_version(
        graph, producer_name="FedCore", opset_imports=[helper.make_opsetid("", _OPSET)]
    )
    return bytes(model.SerializeToString())
