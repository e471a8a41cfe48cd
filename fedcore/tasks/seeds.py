"""Seed the global random number generators for calls of user code.

That code then draws the same numbers after a restart, and in a simulation.

Seeds normally follow from the job's seed, which is public. That would undo differential privacy in
libraries that draw their noise from these generators, because anyone could repeat the noise and
subtract it. So a process that has imported such a library, or that belongs to a site, uses a
*secret seed*: 256 bits derived from a local secret and from the whole input of the call. Equal
noise on two different inputs would cancel.
"""

from __future__ import annotations

import hashlib
import os
import random
import sys
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from numpy.typing import NDArray

_NOISE_LIBRARIES = ("flwr", "opacus")
_TWISTER_WORDS = 624
"""The state of a Mersenne Twister has this many words of 32 bits."""
_TORCH_WORDS = slice(24, 24 + 8 * _TWISTER_WORDS)
"""The bytes in the state of PyTorch's CPU generator that hold these words, each in 64 bits."""


@dataclass(frozen=True, slots=True)
class SeedSecret:
    """The source of a process's secret seeds."""

    read: Callable[[], str]
    """Returns the secret, and creates it on first use."""
    always: bool = False
    """Whether to use it even if no library for differential privacy has been imported."""


def draws_privacy_noise() -> bool:
    """Return whether an imported library may draw privacy noise from the global generators."""
    return any(name in sys.modules for name in _NOISE_LIBRARIES)


@contextmanager
def seeded(
    *parts: object,
    secret: SeedSecret | None = None,
    inputs: Sequence[object] = (),
    is_setup: bool = False,
) -> Iterator[None]:
    """Seed the global generators of Python, numpy and PyTorch for a call of user code.

    PyTorch is seeded even if only that call imports it.

    Parameters
    ----------
    *parts
        Identify the call, such as its kind, the job's seed and the round.
    secret : SeedSecret, optional
        Defaults to that of the enclosing block. Without any, the seed is always public.
    inputs : sequence
        What the call computes from: buffers, dicts of arrays, and values with a stable ``repr``.
        Only a secret seed depends on them.
    is_setup : bool
        Whether the call only sets something up, such as a data split. It draws no noise, so its
        seed does not depend on what has been imported.
    """
    with _Seeder.for_call(parts, secret or current_secret(), inputs, is_setup=is_setup).active():
        yield


@contextmanager
def publicly_seeded(seed: int) -> Iterator[None]:
    """Seed the generators with exactly this integer, whatever the block imports.

    This is for a block that must draw the same numbers in every worker.
    """
    with _Seeder(seed).active():
        yield


def derive_seed(parts: Sequence[object]) -> int:
    """Return the public seed of the call that ``parts`` identify, from 0 to 2**64 - 1."""
    return int.from_bytes(hashlib.sha256(_name_call(parts).encode()).digest()[:8])


def _name_call(parts: Sequence[object]) -> str:
    return "".join(f"{part}:" for part in parts)


def seed_generators(seed: int) -> None:
    """Seed the global generators of Python, numpy and, if it has been imported, PyTorch.

    The seed is an integer from 0 to 2**64 - 1.
    """
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - the generator that tasks and libraries draw from by default
    seed_torch(seed)


def reseed(*parts: object, inputs: Sequence[object] = ()) -> None:
    """Seed the generators as a nested `seeded` block would, where no block can enclose the code."""
    _Seeder.for_call(parts, current_secret(), inputs).seed()


def unpredictable_generator(device: Any = "cpu") -> Any:
    """Return a generator of PyTorch that is seeded by the operating system."""
    generator = sys.modules["torch"].Generator(device)
    generator.seed()
    # A CPU generator uses only 32 bits of a seed.
    if generator.device.type == "cpu":
        _replace_state(generator, os.urandom(4 * _TWISTER_WORDS))
    return generator


def current_secret() -> SeedSecret | None:
    """Return the secret of the enclosing `seeded` block, if any."""
    seeder = _SEEDER.get()
    return None if seeder is None else seeder.secret


def restore_secret_seed() -> bool:
    """Reset the generators to the secret seed of the enclosing `seeded` block.

    Return False, and change nothing, if there is no such block or its seed is public.
    """
    seeder = _SEEDER.get()
    if seeder is None or not seeder.needs_secret_seed:
        return False
    seeder.seed()
    return True


class ExportedSeed(NamedTuple):
    """What another process needs to draw the same numbers as a `seeded` block."""

    public_seed: int
    secret: str = ""
    secret_seed: str = ""


def export_seed() -> ExportedSeed | None:
    """Return the seed of the enclosing `seeded` block, if there is one."""
    seeder = _SEEDER.get()
    if seeder is None:
        return None
    if seeder.secret is None or seeder.secret_seed is None:
        return ExportedSeed(seeder.public_seed)
    return ExportedSeed(seeder.public_seed, seeder.secret.read(), seeder.secret_seed.hex())


def seeded_like(seed: ExportedSeed | None) -> AbstractContextManager[None]:
    """Return a block that is seeded like the one in which `export_seed` was called."""
    if seed is None:
        return nullcontext()
    seeder = _Seeder(seed.public_seed)
    if seed.secret:
        seeder.secret = SeedSecret(lambda: seed.secret, always=True)
        seeder.secret_seed = bytes.fromhex(seed.secret_seed)
    return seeder.active()


class _Seeder(MetaPathFinder):
    """Seeds the generators for one call.

    As an import hook, it seeds PyTorch once imported, and switches to the secret seed if needed.
    """

    def __init__(
        self,
        public_seed: int,
        secret: SeedSecret | None = None,
        inputs: Sequence[object] = (),
        *,
        is_setup: bool = False,
    ) -> None:
        self.public_seed = public_seed
        self.secret = secret
        self._inputs = inputs
        self._is_setup = is_setup
        self.secret_seed: bytes | None = None
        """None as long as the public seed is in use."""

    @classmethod
    def for_call(
        cls,
        parts: Sequence[object],
        secret: SeedSecret | None,
        inputs: Sequence[object],
        *,
        is_setup: bool = False,
    ) -> Self:
        """Return the seeder of the call that ``parts`` identify. See `seeded` for the arguments."""
        return cls(derive_seed(parts), secret, [_name_call(parts), *inputs], is_setup=is_setup)

    @contextmanager
    def active(self) -> Iterator[None]:
        """Seed the generators, and watch the imports within the block."""
        self.seed()
        token = _SEEDER.set(self)
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)
            _SEEDER.reset(token)

    @property
    def needs_secret_seed(self) -> bool:
        """Whether the call needs a secret seed, given what has been imported so far."""
        if self.secret is None:
            return False
        if self.secret.always:
            return True
        return not self._is_setup and draws_privacy_noise()

    def seed(self) -> None:
        """Seed all generators: with the secret seed from the moment that the call needs it."""
        if self.secret_seed is None and self.needs_secret_seed:
            assert self.secret is not None
            self.secret_seed = _digest([self.secret.read(), *self._inputs])
        if self.secret_seed is None:
            seed_generators(self.public_seed)
            return
        random.seed(self._derive("random", 32))
        np.random.seed(np.frombuffer(self._derive("numpy", 32), "<u4"))  # noqa: NPY002 - an integer would have only 32 bits
        self._seed_torch()

    def _derive(self, purpose: str, size: int) -> bytes:
        """Return ``size`` bytes that follow from the secret seed, and differ for each purpose."""
        assert self.secret_seed is not None
        return hashlib.shake_256(self.secret_seed + purpose.encode()).digest(size)

    def _seed_torch(self) -> None:
        """Seed PyTorch, if it has been imported, with the public or the secret seed."""
        torch = sys.modules.get("torch")
        if torch is None:
            return
        if self.secret_seed is None:
            seed_torch(self.public_seed)
            return
        seed_torch(int.from_bytes(self._derive("gpu", 8)))

        # The CPU generator has used only 32 bits of that seed, so replace its whole state.
        _replace_state(torch.default_generator, self._derive("torch", 4 * _TWISTER_WORDS))

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Arrange to seed again right after PyTorch or a noise library has been imported."""
        if fullname != "torch" and fullname not in _NOISE_LIBRARIES:
            return None
        # Find the module as Python would, and wrap its loader. Returning a spec also keeps the
        # seeder of an enclosing block from seeing this import.
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.loader is None or spec.origin is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_seed(module: ModuleType) -> None:
            execute(module)
            if fullname == "torch":
                self._seed_torch()
            elif self.secret_seed is None and self.needs_secret_seed:
                # The public seed was in use until this import of a noise library.
                self.seed()

        spec.loader.exec_module = execute_and_seed  # type: ignore[method-assign]  # the loader was made for this one import
        return spec


_SEEDER: ContextVar[_Seeder | None] = ContextVar("seeder", default=None)


def _digest(values: Sequence[object]) -> bytes:
    """Hash the hashes of the values, so that the borders between them count."""
    total = hashlib.sha256()
    for value in values:
        if isinstance(value, dict):
            total.update(_digest_arrays(value))
        elif isinstance(value, bytes | bytearray | memoryview):
            total.update(hashlib.sha256(value).digest())
        else:
            total.update(hashlib.sha256(repr(value).encode()).digest())
    return total.digest()


def _digest_arrays(arrays: Mapping[str, NDArray[Any]]) -> bytes:
    digests = []
    for name in sorted(arrays):
        array = np.asarray(arrays[name])
        content = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
        digests.append(_digest([name, array.dtype.str, array.shape, content]))
    return _digest(digests)


def _replace_state(generator: Any, words: bytes) -> None:
    """Overwrite all words of the Mersenne Twister in a CPU generator of PyTorch."""
    state = generator.get_state()
    state.numpy()[_TORCH_WORDS].view(np.uint64)[:] = np.frombuffer(words, "<u4")
    generator.set_state(state)


def seed_torch(seed: int) -> None:
    """Seed the global generators of PyTorch, if it has been imported."""
    torch = sys.modules.get("torch")
    if torch is None:
        return
    # A Flower app may pin a version of PyTorch that is too old to tell.
    may_have_accelerator = not hasattr(torch, "accelerator") or torch.accelerator.is_available()
    if may_have_accelerator:
        torch.manual_seed(seed)
    else:
        # Here `torch.manual_seed` would take as long as a small batch, because it records a
        # traceback for the GPU's later start.
        torch.default_generator.manual_seed(seed)
