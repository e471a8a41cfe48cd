"""Seed the global random number generators, so that user code draws the same numbers after a restart and in a simulation.

Seeds normally follow from the job's seed, which is public. That would undo differential privacy in libraries that draw their noise from
these generators, because anyone could repeat the noise and subtract it. So a process that has imported such a library, or that belongs to
a site, uses a *secret seed*: 256 bits derived from a local secret and from the whole input of the call. Equal noise on two different
inputs would cancel.
"""

from __future__ import annotations

import hashlib
import random
import sys
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from importlib.abc import MetaPathFinder
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from numpy.typing import NDArray

_NOISE_LIBRARIES = ("flwr", "opacus")
_TORCH_WORDS = slice(24, 24 + 8 * 624)
"""Bytes of the state of PyTorch's CPU generator that hold the Mersenne Twister's 624 words, each stored in 64 bits."""


@dataclass(frozen=True, slots=True)
class SeedSecret:
    """The source of a process's secret seeds."""

    read: Callable[[], str]
    """Returns the secret, and creates it on first use."""
    always: bool = False
    """Whether to use it even if no library for differential privacy has been imported."""


def draws_privacy_noise() -> bool:
    """Return whether this process has imported a library that draws noise for differential privacy from the global generators."""
    return any(name in sys.modules for name in _NOISE_LIBRARIES)


@contextmanager
def seeded(*parts: object, secret: SeedSecret | None = None, inputs: Sequence[object] | None = None) -> Iterator[None]:
    """Seed the global generators of Python, numpy and PyTorch for a call of user code, even if only that call imports PyTorch.

    Parameters
    ----------
    *parts
        Identify the call, such as its kind, the job's seed and the round.
    secret : SeedSecret, optional
        Defaults to that of the enclosing block. Without any, the seed is always public.
    inputs : sequence, optional
        What the call computes from: buffers, dicts of arrays of any shape and dtype, and values with a stable ``repr``. Only a secret
        seed depends on them. Leave them out for a call that only sets something up, such as a data split. It draws no noise, so its seed
        does not depend on what has been imported.
    """
    seeder = _Seeder(parts, secret or current_secret(), inputs)
    seeder.seed()
    token = _SEEDER.set(seeder)
    sys.meta_path.insert(0, seeder)
    try:
        yield
    finally:
        sys.meta_path.remove(seeder)
        _SEEDER.reset(token)


def reseed(*parts: object, inputs: Sequence[object] = ()) -> None:
    """Seed the generators as a nested `seeded` block would, for code that is not in a call of ours."""
    _Seeder(parts, current_secret(), inputs).seed()


def current_secret() -> SeedSecret | None:
    """Return the secret of the enclosing `seeded` block, if any."""
    seeder = _SEEDER.get()
    return None if seeder is None else seeder.secret


@contextmanager
def keeping_seed() -> Iterator[None]:
    """Keep an import from seeding the generators, in a block whose numbers must follow from a seed that was just set."""
    seeder = _SEEDER.get()
    if seeder is not None:
        seeder.paused = True
    try:
        yield
    finally:
        if seeder is not None:
            seeder.paused = False


def restore_secret_seed() -> bool:
    """Seed the generators again if the enclosing `seeded` block needs a secret seed, and return whether it does."""
    seeder = _SEEDER.get()
    if seeder is None or not seeder.is_secret:
        return False
    seeder.seed()
    return True


class _Seeder(MetaPathFinder):
    """Seeds the generators for one call. As an import hook, it seeds PyTorch once imported, and switches to the secret seed if needed."""

    def __init__(self, parts: Sequence[object], secret: SeedSecret | None, inputs: Sequence[object] | None) -> None:
        self._name, self.secret, self._inputs = "".join(f"{part}:" for part in parts), secret, inputs
        self._public = int.from_bytes(hashlib.sha256(self._name.encode()).digest()[:8])
        self._key: bytes | None = None
        """The secret seed, once it is in use."""
        self.paused = False

    @property
    def is_secret(self) -> bool:
        return self.secret is not None and (self.secret.always or (self._inputs is not None and draws_privacy_noise()))

    def seed(self) -> None:
        if self._key is None and self.secret is not None and self.is_secret:
            self._key = _digest([self.secret.read(), self._name, *(self._inputs or ())])
        if self._key is None:
            random.seed(self._public)
            np.random.seed(self._public % 2**32)  # noqa: NPY002 - the generator that tasks and libraries draw from by default
        else:
            random.seed(self._derive("random", 32))
            np.random.seed(np.frombuffer(self._derive("numpy", 32), "<u4"))  # noqa: NPY002 - an integer would have only 32 bits
        self._seed_torch()

    def _derive(self, purpose: str, size: int) -> bytes:
        assert self._key is not None
        return hashlib.shake_256(self._key + purpose.encode()).digest(size)

    def _seed_torch(self) -> None:
        if (torch := sys.modules.get("torch")) is None:
            return
        seed = self._public if self._key is None else int.from_bytes(self._derive("gpu", 8))
        # Without a GPU, `torch.manual_seed` takes as long as a small batch, because it records a traceback for the GPU's later start.
        (torch if _has_gpu(torch) else torch.default_generator).manual_seed(seed)
        if self._key is not None:  # the CPU's generator has used only 32 bits of that seed
            state = torch.default_generator.get_state()
            state.numpy()[_TORCH_WORDS].view(np.uint64)[:] = np.frombuffer(self._derive("torch", 4 * 624), "<u4")
            torch.default_generator.set_state(state)

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        may_switch = self.secret is not None and self._inputs is not None and self._key is None and not self.paused
        needs_secret = may_switch and fullname in _NOISE_LIBRARIES
        spec = PathFinder.find_spec(fullname, path, target) if fullname == "torch" or needs_secret else None
        if spec is not None and spec.loader is not None and spec.origin is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                (self.seed if needs_secret else self._seed_torch)()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]  # the loader was made for this one import
        return spec


_SEEDER: ContextVar[_Seeder | None] = ContextVar("seeder", default=None)


def _digest(values: Sequence[object]) -> bytes:
    total = hashlib.sha256()
    for value in values:
        if isinstance(value, dict):
            total.update(_digest_arrays(value))
        else:
            total.update(hashlib.sha256(value if isinstance(value, bytes | bytearray | memoryview) else repr(value).encode()).digest())
    return total.digest()


def _digest_arrays(arrays: Mapping[str, NDArray[Any]]) -> bytes:
    named = ((name, np.asarray(arrays[name])) for name in sorted(arrays))
    return _digest([_digest([name, array.dtype.str, array.shape, array.tobytes()]) for name, array in named])


@cache
def _has_gpu(torch: Any) -> bool:
    return bool(torch.cuda.is_available() or torch.backends.mps.is_available())
