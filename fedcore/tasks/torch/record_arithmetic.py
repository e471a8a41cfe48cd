"""Change PyTorch's arithmetic where it does not suit a model that sees one record at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor


def use_full_precision() -> None:
    """Make this process multiply float32 in float32 from now on, on every device.

    The bound on rounding errors in `fedcore.tasks.torch.private_gradients` assumes that. By
    default, cuDNN rounds the inputs of convolutions to TF32, which has 11 significant bits.
    """
    # PyTorch has an older and a newer set of switches, and raises errors if they disagree.
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = False
    cudnn: Any = torch.backends.cudnn
    mkldnn: Any = torch.backends.mkldnn
    for operation in (cudnn.conv, cudnn.rnn, mkldnn.conv, mkldnn.rnn):
        operation.fp32_precision = "ieee"


class KeptClassWeights(TorchFunctionMode):
    """Keeps the class weights of ``cross_entropy`` and ``nll_loss`` from canceling out.

    These divide by the mean weight of the batch's labels, which for one record is its own weight.
    Here they divide by the harmonic mean of all classes' weights, which depends on no record. It is
    the expected mean weight of a label if the weights are inverse to the classes' frequencies.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        options = dict(kwargs or {})
        if func not in (functional.cross_entropy, functional.nll_loss):
            return func(*args, **options)

        # Both functions pass on the scores and the target by position, and the rest by name.
        scores, target = args
        has_weighted_mean = options["weight"] is not None and options["reduction"] == "mean"
        # With probabilities as the target, PyTorch divides by the number of labels anyway.
        if not has_weighted_mean or target.is_floating_point():
            return func(scores, target, **options)
        total = func(scores, target, **options | {"reduction": "sum"})
        labels = (target != options["ignore_index"]).sum()
        return total / (labels * _harmonic_mean(options["weight"]))


def _harmonic_mean(weights: Tensor) -> Tensor:
    """Return the harmonic mean of the positive ones among float weights of shape (classes,)."""
    is_positive = weights > 0
    return is_positive.sum() / torch.where(is_positive, 1 / weights, 0).sum()
