"""Convert between the tensors of a PyTorch module and numpy arrays, and tell trained tensors from
frozen ones.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import xxhash
from torch import Tensor, nn

from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights


class _ModuleWeights(dict[str, "NDArray[Any]"]):
    """Weights that know which of them the optimizer does not train, so that a task need not
    implement ``roles``.
    """

    roles: Mapping[str, str]


def from_state(module: nn.Module, names: Iterable[str] | None = None) -> Weights:
    """Return copies of a module's parameters and buffers as numpy arrays.

    If ``initial_weights`` returns this dict, buffers are marked as statistics and frozen parameters
    as constants, so that clipping and server optimizers leave them alone.

    Parameters
    ----------
    module : nn.Module
        The module to read, on any device.
    names : iterable of str, optional
        Keys of ``module.state_dict()``. By default, all of them.

    Returns
    -------
    dict of ndarray
        Each array has the shape and dtype of its tensor, except that bfloat16 becomes float32.

    Raises
    ------
    TaskSetupError
        The module has extra state that is not a tensor.
    KeyError
        A name is not in ``module.state_dict()``.

    Examples
    --------
    >>> from fedcore.tasks import from_state
    >>> import torch
    >>> {name: array.shape for name, array in from_state(torch.nn.Linear(3, 2)).items()}
    {'weight': (2, 3), 'bias': (2,)}
    """
    tensors = named_tensors(module)
    chosen = {name: tensors[name] for name in (tensors if names is None else names)}
    weights = _ModuleWeights({name: np.array(to_array(tensor)) for name, tensor in chosen.items()})
    # A module without any trainable parameter is updated by hand, or is only frozen for the moment.
    trains = any(tensor.requires_grad for tensor in tensors.values())
    weights.roles = {
        name: role for name, role in tensor_roles(chosen).items() if trains or role != "constant"
    }
    return weights


def to_state(module: nn.Module, weights: Weights, *, partial: bool = False) -> None:
    """Copy arrays to a module's parameters and buffers, converted to their dtypes.

    Of tensors that are tied, such as the input and output embeddings of a language model, one is
    enough.

    Parameters
    ----------
    module : nn.Module
        The module to modify, on any device.
    weights : dict of ndarray
        By key of ``module.state_dict()``, each of the shape of that tensor.
    partial : bool
        Whether other tensors may be missing; they keep their values.

    Raises
    ------
    TaskSetupError
        Names or shapes differ from the module's; the message lists them.

    Examples
    --------
    >>> from fedcore.tasks import to_state
    >>> import numpy as np
    >>> import torch
    >>> module = torch.nn.Linear(3, 2)
    >>> to_state(module, {"bias": np.array([1.0, 2.0])}, partial=True)
    >>> module.bias.tolist()
    [1.0, 2.0]
    """
    # PyTorch has no read-only tensors and warns about read-only arrays, so copy those.
    arrays = {
        name: array if array.flags.writeable else array.copy() for name, array in weights.items()
    }
    state = {
        name: torch.from_numpy(np.ascontiguousarray(array).reshape(array.shape))
        for name, array in arrays.items()
    }
    tensors = named_tensors(module)
    given = {id(tensors[name]): value for name, value in state.items() if name in tensors}
    tied = {name: given[id(tensor)] for name, tensor in tensors.items() if id(tensor) in given}
    for name, value in state.items():
        if (
            name in tensors
            and not nn.parameter.is_lazy(tensors[name])
            and value.shape != tensors[name].shape
        ):
            raise TaskSetupError(
                f"tensor {name!r} has the shape {list(value.shape)}, but the module expects "
                f"{list(tensors[name].shape)}"
            )
    missing, unexpected = module.load_state_dict({**tied, **state}, strict=False)
    if unexpected or (missing and not partial):
        problems = (
            f"missing: {list_names([] if partial else missing)}; unexpected: "
            f"{list_names(unexpected)}"
        )
        raise TaskSetupError(
            f"the weights do not match the tensors of {type(module).__name__}; {problems}"
        )


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's parameters and buffers themselves, by their names in ``state_dict``."""
    tensors = module.state_dict(keep_vars=True)
    for name, value in tensors.items():
        if not isinstance(value, Tensor):
            raise TaskSetupError(
                f"{type(module).__name__}.state_dict() has {name!r} of type "
                f"{type(value).__name__}; only tensors can be averaged"
            )
    return tensors


def tensor_roles(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the role of each tensor that is not trained: constant for a frozen parameter, and
    statistic for a buffer.
    """
    untrained = {name: tensor for name, tensor in tensors.items() if not tensor.requires_grad}
    return {
        name: "constant" if isinstance(tensor, nn.Parameter) else "statistic"
        for name, tensor in untrained.items()
    }


def to_array(tensor: Tensor) -> NDArray[Any]:
    """Return a tensor as an array of the same shape and dtype, or float32 for bfloat16.

    They share memory if possible.
    """
    tensor = tensor.detach().cpu()
    return (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy()


def for_training(module: nn.Module) -> nn.Module:
    """Put a module into training mode, but not its frozen parts: a BatchNorm would keep updating
    its statistics.
    """
    module.train()
    if not all(parameter.requires_grad for parameter in module.parameters()):
        for part in frozen_modules(module).values():
            part.eval()
    return module


def frozen_modules(module: nn.Module, name: str = "") -> dict[str, nn.Module]:
    """Return the largest parts of a module whose parameters are all frozen, by name prefix."""
    parameters = list(module.parameters())
    if parameters and not any(parameter.requires_grad for parameter in parameters):
        return {name: module}
    parts = (
        frozen_modules(child, f"{name}{child_name}.")
        for child_name, child in module.named_children()
    )
    return {key: value for part in parts for key, value in part.items()}


def hash_tensors(tensors: Mapping[str, Tensor]) -> str:
    """Return a hash of the names, shapes, dtypes and values of tensors."""
    digest = xxhash.xxh3_128()
    for name, tensor in tensors.items():
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)} ".encode())
        digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


def list_names(names: Iterable[str]) -> str:
    """Return up to five names for a message."""
    ordered = sorted(names)
    return (
        ", ".join(ordered[:5]) + (f" and {len(ordered) - 5} more" if len(ordered) > 5 else "")
        or "none"
    )
