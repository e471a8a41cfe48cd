"""Decide which tensors of a module are sent, which are personal and which are frozen.

The global model consists of the tensors that are sent. It describes what the workers have trained
only if every other tensor is either personal because the user has said so, or equal at all workers
and never changes. So frozen tensors are compared between workers when they register, and checked
after every training. `TorchTask` and scripts both use this module.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import xxhash
from torch import Tensor, nn

from fedcore.aggregation.tensors.compiled_names import with_own_names
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.torch.shards import gather_shards, is_sharded, own_shard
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
"""The attribute of a layer of bitsandbytes that allows it to convert its weights."""


def default_share(module: nn.Module) -> Share:
    """Return ``"trainable"`` for a module with a frozen base model, and otherwise ``"all"``."""
    for part in module.modules():
        has_adapters = hasattr(part, "peft_config")
        is_quantized = type(part).__module__.startswith("bitsandbytes.")
        if has_adapters or is_quantized:
            return "trainable"
    return "all"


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
        """Sort the names of the tensors into ``sent``, ``personal`` and ``frozen``."""
        self._module = module
        self._share = share
        tensors = named_tensors(module)
        # The fixed tensors are those that training is not expected to change.
        fixed: set[str] = set()
        if share != "all":
            fixed = _fixed_names(module, tensors, frozen_parts_train=frozen_parts_train)
        self.sent = _select(tensors, share, fixed)
        """The names of the tensors that are sent."""

        # A tied tensor has several names, and is sent if one of them is.
        sent_ids = {id(tensors[name]) for name in self.sent}
        unsent = [name for name, tensor in tensors.items() if id(tensor) not in sent_ids]
        self.personal = [name for name in unsent if name not in fixed]
        """The names of the tensors that may change, but that ``share`` leaves out."""
        # PEFT keeps the originals of the layers that it has replaced, but does not use them.
        replaced = _unused_prefixes(module) if unsent else ()
        self.frozen = [name for name in unsent if name in fixed and not name.startswith(replaced)]
        """The names of the tensors that the model uses, and that must not change."""

    @property
    def has_personal_head(self) -> bool:
        """Whether the last parameter is personal, so that each site may have its own classes."""
        names = list(dict(self._module.named_parameters()))
        return bool(names) and names[-1] in self.personal

    def load(self, weights: Weights, personal: Weights) -> None:
        """Copy the global model and personal tensors into the module.

        Each array has the shape of its tensor, and any numeric dtype.

        Raises
        ------
        TaskSetupError
            The weights are not the tensors that are sent.
        """
        weights = with_own_names(weights, dict.fromkeys(self.sent))
        is_partial = self._share != "all"
        # `to_state` checks the names of a whole model, but cannot know those of a part.
        if is_partial:
            self._check_names(weights)
        to_state(self._module, {**personal, **weights}, partial=is_partial)

    def _check_names(self, weights: Weights) -> None:
        tensors = named_tensors(self._module)
        # One of the names of a tied tensor is enough.
        received_ids = {id(tensors[name]) for name in weights if name in tensors}
        missing = {name for name in self.sent if id(tensors[name]) not in received_ids}
        not_shared = weights.keys() - set(self.sent)
        if missing or not_shared:
            raise TaskSetupError(
                f"share={self._share!r} does not fit the given weights; missing: "
                f"{list_names(missing)}; not shared: {list_names(not_shared)}"
            )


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
        self._hashes = {name: hash_tensors({name: own_shard(tensors[name])}) for name in names}
        self._stamps = {name: _stamp(own_shard(tensors[name])) for name in names}
        # Other workers may shard the tensors differently, so they compare hashes of the whole ones.
        self._whole_hashes = dict(self._hashes)
        for name in names:
            if is_sharded(tensors[name]):
                self._whole_hashes[name] = hash_tensors({name: gather_shards(tensors[name])})

    @property
    def fingerprint(self) -> str:
        """A hash of all the tensors; an empty string if there are none."""
        if not self._hashes:
            return ""
        return xxhash.xxh3_128_hexdigest("".join(sorted(self._whole_hashes.values())).encode())

    def check(self) -> None:
        """Raise `TaskRefusedError` with the names of the tensors that have changed, if any."""
        if not self._hashes:
            return
        tensors = named_tensors(self._module)
        changed = []
        for name, expected_hash in self._hashes.items():
            if name not in tensors:
                changed.append(name)
                continue
            tensor = own_shard(tensors[name])
            # The stamp is a cheap summary: the address, the number of writes, and a hash of a
            # sample of the values. The whole tensor is hashed only if the stamp differs.
            stamp = _stamp(tensor)
            # A tensor that has been unfrozen is always read, whatever its stamp says.
            if stamp == self._stamps[name] and not tensors[name].requires_grad:
                continue
            if hash_tensors({name: tensor}) == expected_hash:
                self._stamps[name] = stamp  # it was only moved, or overwritten with equal values
            else:
                changed.append(name)
        if changed:
            raise TaskRefusedError(
                "training changed tensors that were frozen at the start, and so are not sent: "
                f"{list_names(changed)}; "
                'keep them frozen, or send them with share="all" or with patterns that match them'
            )


def _select(tensors: Mapping[str, Tensor], share: Share, fixed: set[str]) -> list[str]:
    """Return the names of the tensors that are sent. For ``"all"``, ``fixed`` is empty."""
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
    frozen_prefixes = tuple(frozen_modules(module))
    layer_of_buffer = {}
    for layer in module.modules():
        for buffer in layer.buffers(recurse=False):
            layer_of_buffer[id(buffer)] = layer

    def is_fixed(name: str, tensor: Tensor) -> bool:
        if isinstance(tensor, nn.Parameter):
            return not tensor.requires_grad
        is_in_frozen_part = name.startswith(frozen_prefixes)
        # A tensor that is neither a parameter nor a buffer is computed by `state_dict`, such as the
        # scales of a quantized weight.
        if id(tensor) not in layer_of_buffer:
            return is_in_frozen_part
        # Running statistics change in training mode, even if the layer is frozen.
        layer = layer_of_buffer[id(tensor)]
        if getattr(layer, "track_running_stats", False):
            return is_in_frozen_part and not frozen_parts_train
        # Some libraries store a quantized weight as a buffer, in a layer without parameters.
        is_integer_matrix = tensor.ndim > 1 and not tensor.is_floating_point()
        is_packed_weight = is_integer_matrix and next(layer.parameters(), None) is None
        return is_in_frozen_part or is_packed_weight

    return {name for name, tensor in tensors.items() if is_fixed(name, tensor)}


def _unused_prefixes(module: nn.Module) -> tuple[str, ...]:
    """Return the name prefixes of the layers that PEFT has replaced with trained copies.

    They must not be compared between workers: the original of a new head has random values.
    """
    prefixes = []
    for name, part in module.named_modules():
        children = dict(part.named_children())
        if "original_module" in children and "modules_to_save" in children:
            prefixes.append(f"{name}.original_module.")
    return tuple(prefixes)


def _prevent_repacking(module: nn.Module) -> None:
    """Keep bitsandbytes from converting 4-bit weights for inference on some CPUs.

    That rounds their scales, also for later training.
    """
    for part in module.modules():
        if vars(part).get(_REPACKS):
            setattr(part, _REPACKS, False)


class _Stamp(NamedTuple):
    """What is cheap to read of a tensor, and almost always changes when its values do."""

    address: int
    recorded_writes: int
    sample_hash: str
    """A hash of evenly spaced values."""


def _stamp(tensor: Tensor) -> _Stamp:
    values = tensor.detach().reshape(-1)
    # The step is odd, so that it does not stay in one column of a typical matrix.
    step = (len(values) // _SAMPLED_VALUES) | 1
    writes = 0 if tensor.is_inference() else tensor._version  # noqa: SLF001 - autograd's counter has no public name
    return _Stamp(tensor.data_ptr(), writes, hash_tensors({"": values[::step]}))
