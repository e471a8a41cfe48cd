"""Seed the global random number generators, so that user code draws the same numbers after a
restart and in a simulation.

Seeds normally follow from the job's seed, which is public. That would undo differential privacy in
libraries that draw their noise from these generators, because anyone could repeat the noise and
subtract it. So a process that has imported such a library, or that belongs to a site, uses a
*secret seed*: 256 bits derived from a local secret and from the whole input of the call. Equal
noise on two different inputs would cancel.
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
from typing import TYPE_CHECKING, Any, Self

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from numpy.typing import NDArray

_NOISE_LIBRARIES = ("flwr", "opacus")
_TORCH_WORDS = slice(24, 24 + 8 * 624)
"""Bytes of the state of PyTorch's CPU generator that hold the Mersenne Twister's 624 words, each
stored in 64 bits."""


@dataclass(frozen=True, slots=True)
class SeedSecret:
    """The source of a process's secret seeds."""

    read: Callable[[], str]
    """Returns the secret, and creates it on first use."""
    always: bool = False
    """Whether to use it even if no library for differential privacy has been imported."""


def draws_privacy_noise() -> bool:
    """Return whether this process has imported a library that draws noise for differential privacy
    from the global generators.
    """
    return any(name in sys.modules for name in _NOISE_LIBRARIES)


@contextmanager
def seeded(
    *parts: object,
    secret: SeedSecret | None = None,
    inputs: Sequence[object] = (),
    is_setup: bool = False,
) -> Iterator[None]:
    """Seed the global generators of Python, numpy and PyTorch for a call of user code, even if only
    that call imports PyTorch.

    Parameters
    ----------
    *parts
        Identify the call, such as its kind, the job's seed and the round.
    secret : SeedSecret, optional
        Defaults to that of the enclosing block. Without any, the seed is always public.
    inputs : sequence
        What the call computes from: buffers, dicts of arrays of any shape and dtype, and values
        with a stable ``repr``. Only a secret seed depends on them.
    is_setup : bool
        Whether the call only sets something up, such as a data split. It draws no noise, so its
        seed does not depend on what has been imported.
    """
    with _Seeder.for_call(parts, secret or current_secret(), inputs, is_setup=is_setup).active():
        yield


@contextmanager
def publicly_seeded(seed: int) -> Iterator[None]:
    """Seed the generators with exactly this integer, for a block that must draw the same numbers in
    every worker, whatever it imports.
    """
    with _Seeder(seed).active():
        yield


def seed_generators(seed: int) -> None:
    """Seed the global generators of Python, numpy and, if it has been imported, PyTorch with an
    integer from 0 to 2**64 - 1.
    """
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - the generator that tasks and libraries draw from by default
    _seed_torch(seed)


def reseed(*parts: object, inputs: Sequence[object] = ()) -> None:
    """Seed the generators as a nested `seeded` block would, for code that is not in a call
    of ours.
    """
    _Seeder.for_call(parts, current_secret(), inputs).seed()


def current_secret() -> SeedSecret | None:
    """Return the secret of the enclosing `seeded` block, if any."""
    seeder = _SEEDER.get()
    return None if seeder is None else seeder.secret


def restore_secret_seed() -> bool:
    """Seed the generators again if the enclosing `seeded` block needs a secret seed, and return
    whether it does.
    """
    seeder = _SEEDER.get()
    if seeder is None or not seeder.is_secret:
        return False
    seeder.seed()
    return True


class _Seeder(MetaPathFinder):
    """Seeds the generators for one call.

    As an import hook, it seeds PyTorch once imported, and switches to the secret seed if needed.
    """

    def __init__(
        self,
        public: int,
        secret: SeedSecret | None = None,
        inputs: Sequence[object] = (),
        *,
        is_setup: bool = False,
    ) -> None:
        self._public, self.secret, self._inputs, self._is_setup = public, secret, inputs, is_setup
        self._key: bytes | None = None
        """The secret seed, once it is in use."""

    @classmethod
    def for_call(
        cls,
        parts: Sequence[object],
        secret: SeedSecret | None,
        inputs: Sequence[object],
        *,
        is_setup: bool = False,
    ) -> Self:
        name = "".join(f"{part}:" for part in parts)
        return cls(
            int.from_bytes(hashlib.sha256(name.encode()).digest()[:8]),
            secret,
            [name, *inputs],
            is_setup=is_setup,
        )

    @contextmanager
    def active(self) -> Iterator[None]:
        self.seed()
        token = _SEEDER.set(self)
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)
            _SEEDER.reset(token)

    @property
    def is_secret(self) -> bool:
        return self.secret is not None and (
            self.secret.always or (not self._is_setup and draws_privacy_noise())
        )

    def seed(self) -> None:
        if self._key is None and self.secret is not None and self.is_secret:
            self._key = _digest([self.secret.read(), *self._inputs])
        if self._key is None:
            seed_generators(self._public)
            return
        random.seed(self._derive("random", 32))
        np.random.seed(np.frombuffer(self._derive("numpy", 32), "<u4"))  # noqa: NPY002 - an integer would have only 32 bits
        self._seed_torch()

    def _derive(self, purpose: str, size: int) -> bytes:
        assert self._key is not None
        return hashlib.shake_256(self._key + purpose.encode()).digest(size)

    def _seed_torch(self) -> None:
        _seed_torch(self._public if self._key is None else int.from_bytes(self._derive("gpu", 8)))
        # Its CPU generator has used only 32 bits of that.
        if self._key is not None and (torch := sys.modules.get("torch")) is not None:
            state = torch.default_generator.get_state()
            state.numpy()[_TORCH_WORDS].view(np.uint64)[:] = np.frombuffer(
                self._derive("torch", 4 * 624), "<u4"
            )
            torch.default_generator.set_state(state)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        # Return the spec even if this seeder has nothing to do, so that the seeder of an enclosing
        # block does not see the import.
        spec = (
            PathFinder.find_spec(fullname, path, target)
            if fullname in {"torch", *_NOISE_LIBRARIES}
            else None
        )
        if spec is not None and spec.loader is not None and spec.origin is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if fullname == "torch":
                    self._seed_torch()
                elif self._key is None and self.is_secret:
                    self.seed()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]  # the loader was made for this one import
        return spec


_SEEDER: ContextVar[_Seeder | None] = ContextVar("seeder", default=None)


def _digest(values: Sequence[object]) -> bytes:
    total = hashlib.sha256()
    for value in values:
        if isinstance(value, dict):
            total.update(_digest_arrays(value))
        else:
            total.update(
                hashlib.sha256(
                    value
                    if isinstance(value, bytes | bytearray | memoryview)
                    else repr(value).encode()
                ).digest()
            )
    return total.digest()


def _digest_arrays(arrays: Mapping[str, NDArray[Any]]) -> bytes:
    named = ((name, np.asarray(arrays[name])) for name in sorted(arrays))
    return _digest(
        [_digest([name, array.dtype.str, array.shape, array.tobytes()]) for name, array in named]
    )


def _seed_torch(seed: int) -> None:
    if (torch := sys.modules.get("torch")) is not None:
        # Without a GPU, `torch.manual_seed` takes as long as a small batch, because it records a
        # traceback for the GPU's later start.
        (torch if _has_gpu(torch) else torch.default_generator).manual_seed(seed)


@cache
def _has_gpu(torch: Any) -> bool:
    return bool(torch.cuda.is_available() or torch.backends.mps.is_available())
