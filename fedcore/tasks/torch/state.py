"""Convert between a PyTorch module and numpy arrays, and tell trained tensors from frozen ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import xxhash
from torch import Tensor, nn

from fedcore.aggregation.tensors.compiled_names import with_own_names
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

_MAX_LISTED_NAMES = 5


class _ModuleWeights(dict[str, "NDArray[Any]"]):
    """Weights that carry their roles, so that a task need not implement ``roles``."""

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
    if names is None:
        names = tensors.keys()
    chosen = {name: tensors[name] for name in names}
    weights = _ModuleWeights({name: np.array(to_array(tensor)) for name, tensor in chosen.items()})

    roles = tensor_roles(chosen)
    # If no parameter at all is trainable, the module is updated by hand or is frozen only for the
    # moment. Its parameters may then change, so do not mark them as constants.
    if not any(tensor.requires_grad for tensor in tensors.values()):
        roles = {name: role for name, role in roles.items() if role != "constant"}
    weights.roles = roles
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
    tensors = named_tensors(module)
    state = {name: _to_tensor(array) for name, array in with_own_names(weights, tensors).items()}

    values_by_id = {}
    for name, value in state.items():
        if name not in tensors:
            continue  # reported below, with all other such names
        tensor = tensors[name]
        # A lazy parameter takes the shape of the first value that it gets.
        if not nn.parameter.is_lazy(tensor) and value.shape != tensor.shape:
            raise TaskSetupError(
                f"tensor {name!r} has the shape {list(value.shape)}, but the module expects "
                f"{list(tensor.shape)}"
            )
        values_by_id[id(tensor)] = value

    # A tied tensor has several names, and `load_state_dict` expects a value under each of them.
    for name, tensor in tensors.items():
        if name not in state and id(tensor) in values_by_id:
            state[name] = values_by_id[id(tensor)]

    missing, unexpected = module.load_state_dict(state, strict=False)
    if partial:
        missing = []
    if missing or unexpected:
        raise TaskSetupError(
            f"the weights do not match the tensors of {type(module).__name__}; "
            f"missing: {list_names(missing)}; unexpected: {list_names(unexpected)}"
        )


def customizes_loading(module: nn.Module) -> bool:
    """Return whether ``load_state_dict`` may do more than copy tensors."""
    if type(module).load_state_dict is not nn.Module.load_state_dict:
        return True
    for part in module.modules():
        # PyTorch has no public names for the method and the hooks.
        if type(part)._load_from_state_dict is not nn.Module._load_from_state_dict:  # noqa: SLF001
            return True
        if part._load_state_dict_pre_hooks or part._load_state_dict_post_hooks:  # noqa: SLF001
            return True
    return False


def _to_tensor(array: NDArray[Any]) -> Tensor:
    # PyTorch has no read-only tensors and warns about read-only arrays, so copy those.
    if not array.flags.writeable:
        array = array.copy()
    # `ascontiguousarray` gives a scalar one dimension.
    return torch.from_numpy(np.ascontiguousarray(array).reshape(array.shape))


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


def loaded_tensors(module: nn.Module, names: Container[str]) -> dict[str, Tensor]:
    """Return those of the module's tensors that have one of the names, each only once.

    Masks, compression and noise can give the names of a tied tensor slightly different values. The
    tensor is listed under its last name, whose value `to_state` leaves in it.
    """
    tensors = module.state_dict(keep_vars=True)
    last_names = {id(tensor): name for name, tensor in tensors.items() if name in names}
    return {name: tensors[name] for name in last_names.values()}


def tensor_roles(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the role ``constant`` for each frozen parameter, and ``statistic`` for each buffer."""
    roles = {}
    for name, tensor in tensors.items():
        if not tensor.requires_grad:
            roles[name] = "constant" if isinstance(tensor, nn.Parameter) else "statistic"
    return roles


def to_array(tensor: Tensor) -> NDArray[Any]:
    """Return a tensor as an array of the same shape and dtype, or float32 for bfloat16.

    They share memory if possible.
    """
    tensor = tensor.detach().cpu()
    if tensor.dtype == torch.bfloat16:
        tensor = tensor.float()
    return tensor.numpy()


def for_training(module: nn.Module) -> nn.Module:
    """Put a module into training mode, except for its frozen parts.

    Otherwise, a frozen BatchNorm would keep updating its statistics.
    """
    module.train()
    if not all(parameter.requires_grad for parameter in module.parameters()):
        for part in frozen_modules(module).values():
            part.eval()
    return module


def frozen_modules(module: nn.Module, prefix: str = "") -> dict[str, nn.Module]:
    """Return the largest parts of a module whose parameters are all frozen, by name prefix."""
    parameters = list(module.parameters())
    if parameters and not any(parameter.requires_grad for parameter in parameters):
        return {prefix: module}
    parts: dict[str, nn.Module] = {}
    for name, child in module.named_children():
        parts |= frozen_modules(child, f"{prefix}{name}.")
    return parts


def hash_tensors(tensors: Mapping[str, Tensor]) -> str:
    """Return a hash of the names, shapes, dtypes and values of tensors."""
    digest = xxhash.xxh3_128()
    for name, tensor in tensors.items():
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)} ".encode())
        values = tensor.detach().cpu().contiguous().reshape(-1)
        digest.update(values.view(torch.uint8).numpy().data)
    return digest.hexdigest()


def list_names(names: Iterable[str]) -> str:
    """Return the first few names in sorted order, for a message."""
    ordered = sorted(names)
    text = ", ".join(ordered[:_MAX_LISTED_NAMES])
    if len(ordered) > _MAX_LISTED_NAMES:
        text += f" and {len(ordered) - _MAX_LISTED_NAMES} more"
    return text or "none"
