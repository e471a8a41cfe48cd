"""Give PyTorch an accelerator on a machine that has none. Importing this module installs it.

The CPU's kernels compute its tensors, in ordinary memory. But as on a GPU:

- an operation that mixes devices raises an error, except for scalars and indices on the CPU;
- ``numpy()`` raises an error, and ``cpu()`` copies;
- the device has its own random number generator;
- `torch.accelerator` finds it.

It has nothing of ``torch.cuda``, and no streams, memory limit, autocast, sparse tensors or
``torch.Generator(device)``. Tests get it from `support.devices`.
"""

import ctypes
from collections import Counter
from contextlib import contextmanager, nullcontext
from functools import partial

import torch
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "simulated"
has_float64 = True
"""Apple's GPUs have none."""
traffic = Counter()
"""``waits`` counts the results that the host has read, for which it would wait for a real device.
``bytes_to_host`` counts what it has copied from there."""

_aten = torch.ops.aten
_CPU = torch.device("cpu")
_CPU_KERNEL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_DLPACK_CPU = 1
_DLPACK_EXTENSION = 12
_INDEXING = {"aten::index", "aten::index_put_", "aten::_index_put_impl_"}
_READ_BY_THE_HOST = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
_generator = torch.Generator()
_capsule_address = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


class _DeviceModule:
    """What ``torch.cuda`` is to CUDA."""

    is_available = is_initialized = staticmethod(lambda: True)
    _is_in_bad_fork = staticmethod(lambda: False)
    current_device = staticmethod(lambda: 0)
    device_count = staticmethod(lambda: 1)
    get_amp_supported_dtype = staticmethod(lambda: [torch.float16, torch.bfloat16])
    manual_seed = manual_seed_all = _generator.manual_seed
    get_rng_state = staticmethod(lambda _device=None: _generator.get_state())
    set_rng_state = staticmethod(lambda state, _device=None: _generator.set_state(state))


_setup_privateuseone_for_python_backend(NAME, _DeviceModule())
DEVICE = torch.device(NAME, 0)


# -- tensors of the two devices share their memory -------------------------------------------------


def _relabel(tensor, device_type):
    """Return the same memory as a tensor of another device."""
    capsule = torch._C._to_dlpack(tensor)
    # In DLPack's structure, the device follows the pointer to the data.
    address = _capsule_address(capsule, b"dltensor") + ctypes.sizeof(ctypes.c_void_p)
    ctypes.c_int32.from_address(address).value = device_type
    return torch._C._from_dlpack(capsule)


def _is_simulated(value):
    return isinstance(value, torch.Tensor) and value.device.type == NAME


def _as_cpu(value):
    if isinstance(value, torch.device):
        return _CPU
    if not _is_simulated(value):
        return value
    if not value.numel():  # may be an output, which the kernel resizes
        return torch.empty(value.shape, dtype=value.dtype, device=_CPU)
    return _relabel(value, _DLPACK_CPU)


def _as_simulated(value):
    if not isinstance(value, torch.Tensor):
        return value
    if value.dtype == torch.float64 and not has_float64:
        raise TypeError(f"{DEVICE} has no float64")
    return _relabel(value, _DLPACK_EXTENSION)


# -- kernels ---------------------------------------------------------------------------------------


def _run_on_cpu(operator, *args, **kwargs):
    _check_devices(operator, args, kwargs)
    traffic["waits"] += _needs_wait(operator, args)

    cpu_args, cpu_kwargs = tree_map(_as_cpu, (args, kwargs))
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    with _own_generator() if is_random else nullcontext():
        result = operator(*cpu_args, **cpu_kwargs)

    # A kernel may resize an argument, and may return it.
    originals = {}
    aliases = tree_leaves((cpu_args, cpu_kwargs))
    for original, alias in zip(tree_leaves((args, kwargs)), aliases, strict=True):
        if _is_simulated(original):
            originals[id(alias)] = original
            if alias.shape != original.shape:
                _replace_memory(original, _as_simulated(alias))
    return tree_map(
        lambda value: originals[id(value)] if id(value) in originals else _as_simulated(value),
        result,
    )


def _check_devices(operator, args, kwargs):
    if operator._schema.name in _INDEXING:
        args = (args[0], args[2:])
    for value in tree_leaves((args, kwargs)):
        if isinstance(value, torch.Tensor) and value.is_cpu and value.ndim:
            raise RuntimeError(f"{operator} got tensors on two devices, {DEVICE} and cpu")


def _needs_wait(operator, args):
    """Return whether the host needs a value from the device, if only as the size of a result."""
    if operator._schema.name in _INDEXING:
        return any(_is_simulated(index) and index.dtype == torch.bool for index in args[1])
    return not _READ_BY_THE_HOST.isdisjoint(operator.tags)


@contextmanager
def _own_generator():
    cpu_state = torch.get_rng_state()
    torch.set_rng_state(_generator.get_state())
    try:
        yield
    finally:
        _generator.set_state(torch.get_rng_state())
        torch.set_rng_state(cpu_state)


def _replace_memory(tensor, source):
    layout = (source.storage_offset(), source.shape, source.stride())
    set_storage = _aten.set_.source_Storage_storage_offset
    return set_storage.redispatch(_CPU_KERNEL, tensor, source.untyped_storage(), *layout)


def _resize(tensor, size, **_options):
    resized = _as_cpu(tensor).clone().resize_(size)
    if resized.shape == tensor.shape:
        return tensor
    return _replace_memory(tensor, _as_simulated(resized))


def _copy(source, target, *_non_blocking):
    if target.is_cpu:
        traffic.update(waits=1, bytes_to_host=source.nbytes)
    _as_cpu(target).copy_(_as_cpu(source))
    return target


_fallback = torch.library.Library("_", "IMPL")
_fallback.fallback(_run_on_cpu, "PrivateUse1")
_kernels = torch.library.Library("aten", "IMPL", "PrivateUse1")
_kernels.impl("_copy_from", _copy)
_kernels.impl("resize_", _resize)
_kernels.impl("set_.source_Tensor", _replace_memory)
# Views only describe the same memory anew, whatever its device.
for _name in "as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex":
    _view = getattr(_aten, _name).default
    _kernels.impl(_view, partial(_view.redispatch, _CPU_KERNEL))
# On an unknown device, PyTorch would choose other algorithms for these.
for _operator in (
    _aten.convolution.default,
    _aten.convolution_backward.default,
    _aten.native_layer_norm.default,
    _aten.native_group_norm.default,
    _aten.index.Tensor,
):
    _kernels.impl(_operator, partial(_run_on_cpu, _operator))


# -- what a backend in Python cannot do ------------------------------------------------------------


def _run_backward(*args, run=torch.autograd._engine_run_backward, **kwargs):
    """Stay in the calling thread, instead of one for the device."""
    with torch.autograd.set_multithreading_enabled(False):
        return run(*args, **kwargs)


def _deepcopy(tensor, memo, deepcopy=torch.Tensor.__deepcopy__):
    """Do without an allocator for storages."""
    if not _is_simulated(tensor):
        return deepcopy(tensor, memo)
    return tensor.detach().clone().requires_grad_(tensor.requires_grad)


def _reduce(tensor, protocol, reduce=torch.Tensor.__reduce_ex__):
    """Pickle through the CPU, for the same reason. As with a GPU, loading needs the device."""
    if not _is_simulated(tensor):
        return reduce(tensor, protocol)
    return torch.Tensor.to, (tensor.detach().cpu(), str(DEVICE))


torch.autograd._engine_run_backward = _run_backward
torch.Tensor.__deepcopy__ = _deepcopy
torch.Tensor.__reduce_ex__ = _reduce
