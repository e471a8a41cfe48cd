"""Settings and metrics of other libraries that give a wrong result without an error.

A test shows each fault with the newest version named here, and fails once a release has fixed it.
docs/reference/known-faults.md lists them for users.
"""

from __future__ import annotations

import gc
import sys
from importlib import metadata
from typing import TYPE_CHECKING, Any, NamedTuple

from packaging.version import Version

from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class KnownFault(NamedTuple):
    """A fault, and how to recognize the objects that it affects."""

    library: str
    versions: str
    """Those in which it was seen. Others are refused too, unless `affects` exempts them."""
    affects: Callable[[Any], bool]
    problem: str
    remedy: str

    @property
    def description(self) -> str:
        """The sentence for the user."""
        return f"{self.library} ({self.versions}) {self.problem}; {self.remedy}"


def _has_class(value: object, package: str, ending: str) -> bool:
    return any(
        str(base.__module__).startswith(f"{package}.") and base.__name__.endswith(ending)
        for base in type(value).__mro__
    )


def _has_reversed_adaptive_clipping(strategy: object) -> bool:
    if not _has_class(strategy, "flwr", "AdaptiveClipping"):
        return False
    return Version(metadata.version("flwr")) < Version("1.47")


KNOWN_FAULTS = (
    KnownFault(
        "Flower",
        "1.40 to 1.42",
        _has_reversed_adaptive_clipping,
        "moves the bound of adaptive clipping away from the norm of the updates, so that "
        "training stalls or drowns in noise",
        "upgrade to Flower 1.47, or use fixed clipping",
    ),
    KnownFault(
        "Flower",
        "1.42 to 1.47",
        lambda strategy: _has_class(strategy, "flwr.server", "QFedAvg"),
        "weights all clients equally in the QFedAvg of flwr.server.strategy, whatever q is",
        "use the QFedAvg of flwr.serverapp.strategy",
    ),
    KnownFault(
        "Opacus",
        "1.6",
        lambda layer: _has_class(layer, "torch", "ConvNd") and layer.padding_mode != "zeros",
        "ignores the padding_mode of a convolution, so its gradients are wrong",
        "pad in a layer of its own, such as nn.ReflectionPad2d",
    ),
    KnownFault(
        "Opacus",
        "1.6",
        lambda layer: _has_class(layer, "torch", "Embedding") and layer.padding_idx is not None,
        "ignores the padding_idx of an embedding, and trains that row",
        "remove padding_idx, and mask the output at the padding",
    ),
    KnownFault(
        "Opacus",
        "1.6",
        lambda layer: _has_class(layer, "torch", "EmbeddingBag"),
        "counts a token that is repeated in an EmbeddingBag only once",
        "use nn.Embedding, and take the sum or mean yourself",
    ),
    KnownFault(
        "torchmetrics",
        "1.9",
        lambda metric: _has_class(metric, "torchmetrics", "HausdorffDistance"),
        "computes a wrong HausdorffDistance for images that are wider than high",
        "use MONAI's compute_hausdorff_distance, and pool it with fedcore.metrics.by_class",
    ),
    KnownFault(
        "torchmetrics",
        "1.9",
        lambda metric: _has_class(metric, "torchmetrics", "GeneralizedDiceScore"),
        "computes a GeneralizedDiceScore that depends on the order of the images in a batch",
        "use fedcore.metrics.dice",
    ),
)


def find_faults(library: str, objects: Iterable[object]) -> list[str]:
    """Describe each fault of a library that affects any of the objects that it uses."""
    used = list(objects)
    return [
        fault.description
        for fault in KNOWN_FAULTS
        if fault.library == library and any(map(fault.affects, used))
    ]


def refuse_faults(library: str, objects: Iterable[object]) -> None:
    """Raise `TaskRefusedError` if a fault of a library affects any of the objects that it uses."""
    faults = find_faults(library, objects)
    if faults:
        raise TaskRefusedError(". ".join(faults))


def refuse_faulty_metrics() -> None:
    """Raise `TaskRefusedError` if a faulty metric of torchmetrics exists in this process.

    Users keep their metrics in places that FedCore is not told of, so all objects are searched.
    """
    # Only this package has such metrics, and torchmetrics does not import it by itself.
    if "torchmetrics.segmentation" in sys.modules:
        one_of_each_class = {type(value): value for value in gc.get_objects()}
        refuse_faults("torchmetrics", one_of_each_class.values())
