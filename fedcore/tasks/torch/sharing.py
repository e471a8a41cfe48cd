"""Decide which tensors of a module are sent, which are personal and which are frozen, for
`TorchTask` and for scripts.

The global model consists of the tensors that are sent. It describes what the workers have trained
only if every other tensor is either personal because the user has said so, or equal at all workers
and never changes. So frozen tensors are compared between workers when they register, and checked
after every training.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, TypeAlias

import xxhash
from torch import Tensor, nn

from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.torch.state import (
    frozen_modules,
    hash_tensors,
    list_names,
    named_tensors,
    to_state,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.tasks.task import Weights

Share: TypeAlias = "str | Sequence[str] | Callable[[str, Tensor], bool]"
_SAMPLED_VALUES = 4096
_REPACKS = "support_avx512bf16_for_cpu"


def default_share(module: nn.Module) -> Share:
    """Return ``"trainable"`` if any part of a module has PEFT's adapters or is quantized by
    bitsandbytes, and otherwise ``"all"``.
    """
    has_base = any(
        hasattr(part, "peft_config") or type(part).__module__.startswith("bitsandbytes.")
        for part in module.modules()
    )
    return "trainable" if has_base else "all"


class TensorSharing:
    """Divides the ``state_dict`` of a module into tensors that are sent, personal and frozen.

    Parameters
    ----------
    module : nn.Module
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool
        The tensors that are sent; see `fedcore.tasks.TorchTask`.
    frozen_parts_train : bool
        Whether frozen parts of the module may run in training mode, in which a BatchNorm updates
        its statistics.

    Raises
    ------
    TaskSetupError
        ``share`` selects no tensor, or the module has extra state that is not a tensor.
    """

    def __init__(
        self, module: nn.Module, share: Share, *, frozen_parts_train: bool = False
    ) -> None:
        self._module, self._share = module, share
        tensors = named_tensors(module)
        fixed = (
            set()
            if share == "all"
            else _fixed_names(module, tensors, frozen_parts_train=frozen_parts_train)
        )
        self.sent = _select(tensors, share, fixed)
        """The names of the tensors that are sent."""
        sent = {id(tensors[name]) for name in self.sent}  # a tied tensor has several names
        kept = [name for name, tensor in tensors.items() if id(tensor) not in sent]
        self.personal = [name for name in kept if name not in fixed]
        """The names of the tensors that may change, but that ``share`` leaves out."""
        unused = _unused_prefixes(module) if kept else ()
        self.frozen = [name for name in kept if name in fixed and not name.startswith(unused)]
        """The names of the tensors that the model uses, and that must not change."""

    def load(self, weights: Weights, personal: Weights) -> None:
        """Copy the global model and personal tensors into the module.

        Each array has the shape of its tensor, and any numeric dtype.

        Raises
        ------
        TaskSetupError
            The weights are not the tensors that are sent.
        """
        if self._share != "all":
            tensors = named_tensors(self._module)
            given = {id(tensors[name]) for name in weights if name in tensors}
            missing, other = (
                {name for name in self.sent if id(tensors[name]) not in given},
                weights.keys() - set(self.sent),
            )
            if missing or other:
                raise TaskSetupError(
                    f"share={self._share!r} does not fit the given weights; missing: "
                    f"{list_names(missing)}; not shared: {list_names(other)}"
                )
        to_state(self._module, {**personal, **weights}, partial=self._share != "all")


class FrozenTensors:
    """Remembers the values of some of a module's tensors, by their hashes.

    A base model can have many gigabytes, so it is read completely only here. Later, a tensor is
    read again only if PyTorch has recorded a write to it, or if a sample of its values differs:
    writes through ``tensor.data`` or numpy are not recorded.
    """

    def __init__(self, module: nn.Module, names: Sequence[str]) -> None:
        self._module = module
        if names:
            _prevent_repacking(module)
        tensors = named_tensors(module) if names else {}
        self._hashes = {name: hash_tensors({name: tensors[name]}) for name in names}
        self._marks = {name: _mark(tensors[name]) for name in names}

    @property
    def fingerprint(self) -> str:
        """A hash of all the tensors; an empty string if there are none."""
        return (
            xxhash.xxh3_128_hexdigest("".join(sorted(self._hashes.values())).encode())
            if self._hashes
            else ""
        )

    def check(self) -> None:
        """Raise `TaskRefusedError` with the names of the tensors that have changed, if any."""
        tensors, changed = named_tensors(self._module) if self._marks else {}, []
        for name, before in self._marks.items():
            if name not in tensors:
                changed.append(name)
            elif (mark := _mark(tensors[name])) != before or tensors[name].requires_grad:
                if hash_tensors({name: tensors[name]}) == self._hashes[name]:
                    self._marks[name] = mark
                else:
                    changed.append(name)
        if changed:
            raise TaskRefusedError(
                "training changed tensors that were frozen at the start, and so are not sent: "
                f"{list_names(changed)}; "
                'keep them frozen, or send them with share="all" or with patterns that match them'
            )


def _select(tensors: Mapping[str, Tensor], share: Share, fixed: set[str]) -> list[str]:
    if callable(share):
        names = [name for name, tensor in tensors.items() if share(name, tensor)]
    elif share == "all" or share == "trainable":  # noqa: PLR1714 - may be a list
        names = [name for name in tensors if name not in fixed]
    else:
        patterns = [share] if isinstance(share, str) else share
        names = [
            name for name in tensors if any(fnmatchcase(name, pattern) for pattern in patterns)
        ]
    if tensors and not names:
        raise TaskSetupError(
            f"share={share!r} fits none of the module's tensors: {list_names(tensors)}"
        )
    return names


def _fixed_names(
    module: nn.Module, tensors: Mapping[str, Tensor], *, frozen_parts_train: bool
) -> set[str]:
    """Return the names of the tensors that training is not expected to change."""
    frozen_parts = tuple(frozen_modules(module))
    owners = {
        id(buffer): part for part in module.modules() for buffer in part.buffers(recurse=False)
    }

    def is_fixed(name: str, tensor: Tensor) -> bool:
        if isinstance(tensor, nn.Parameter):
            return not tensor.requires_grad
        # Computed by `state_dict`, such as the scales of a quantized weight.
        if id(tensor) not in owners:
            return name.startswith(frozen_parts)
        owner = owners[id(tensor)]
        if getattr(owner, "track_running_stats", False):
            return name.startswith(frozen_parts) and not frozen_parts_train
        # Some libraries store a quantized weight as a buffer, in a layer without parameters.
        is_packed_weight = (
            tensor.ndim > 1
            and not tensor.is_floating_point()
            and next(owner.parameters(), None) is None
        )
        return name.startswith(frozen_parts) or is_packed_weight

    return {name for name, tensor in tensors.items() if is_fixed(name, tensor)}


def _unused_prefixes(module: nn.Module) -> tuple[str, ...]:
    """Return the name prefixes of the layers that PEFT has replaced with trained copies.

    Those of a new head are random.
    """
    parts = module.named_modules()
    return tuple(
        f"{name}.original_module."
        for name, part in parts
        if {"original_module", "modules_to_save"} <= _child_names(part)
    )


def _prevent_repacking(module: nn.Module) -> None:
    """Keep bitsandbytes from converting 4-bit weights for inference on some CPUs.

    That rounds their scales, also for later training.
    """
    for part in module.modules():
        if vars(part).get(_REPACKS):
            setattr(part, _REPACKS, False)


def _child_names(module: nn.Module) -> set[str]:
    return {name for name, _ in module.named_children()}


def _mark(tensor: Tensor) -> tuple[int, int, str]:
    """Return a tensor's address, its number of recorded writes, and a hash of evenly
    spaced values.
    """
    values = tensor.detach().reshape(-1)
    # Odd, so that it does not stay in one column of a typical matrix.
    step = (len(values) // _SAMPLED_VALUES) | 1
    writes = 0 if tensor.is_inference() else tensor._version  # noqa: SLF001 - autograd's counter has no public name
    return tensor.data_ptr(), writes, hash_tensors({"": values[::step]})
