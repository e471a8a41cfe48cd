"""Parse and write safetensors headers: the names, dtypes, shapes and positions of the tensors.

A file starts with the length of the header (8 bytes, little-endian) and the header as JSON; the
bytes of the tensors follow without gaps. The header comes from an untrusted sender, so it is parsed
strictly, and errors name the tensor. The ``safetensors`` library is not used, because it needs the
complete file in memory.

References
----------
https://github.com/huggingface/safetensors#format
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, NoReturn

import ml_dtypes
import numpy as np

from fedcore.aggregation.tensors.errors import InvalidHeaderError
from fedcore.aggregation.tensors.json_members import read_members, read_string
from fedcore.aggregation.tensors.roles import ROLES_KEY, Roles, TensorRole, dump_roles, parse_roles
from fedcore.protocol.agreed_values import HEADER_KEY

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping


PREFIX_BYTES = 8
MAX_HEADER_BYTES = 16 * 2**20
"""Maximum header size, including the 8-byte length prefix. The format allows 100 MB; this is enough
for about 150,000 tensors."""
MAX_ENTRY_BYTES = 8 * 2**10
"""Maximum size of the JSON object that describes one tensor. The longest shape takes 1 KiB."""
MAX_METADATA_ENTRIES = 100_000
"""Some libraries write one for each tensor."""
MAX_RANK = 64
MAX_EXTENT = 2**48
"""Largest dimension and offset: larger than any model, and small enough to keep the arithmetic on a
malicious header cheap."""
NUMPY_DTYPES: dict[str, np.dtype[Any]] = {
    "BOOL": np.dtype("?"),
    **{f"U{8 * size}": np.dtype(f"<u{size}") for size in (1, 2, 4, 8)},
    **{f"I{8 * size}": np.dtype(f"<i{size}") for size in (1, 2, 4, 8)},
    **{f"F{8 * size}": np.dtype(f"<f{size}") for size in (2, 4, 8)},
    "BF16": np.dtype(ml_dtypes.bfloat16),
    "C64": np.dtype("<c8"),
    "F8_E4M3": np.dtype(ml_dtypes.float8_e4m3fn),
    "F8_E4M3FNUZ": np.dtype(ml_dtypes.float8_e4m3fnuz),
    "F8_E5M2": np.dtype(ml_dtypes.float8_e5m2),
    "F8_E5M2FNUZ": np.dtype(ml_dtypes.float8_e5m2fnuz),
    "F8_E8M0": np.dtype(ml_dtypes.float8_e8m0fnu),
    "F6_E2M3": np.dtype(ml_dtypes.float6_e2m3fn),
    "F6_E3M2": np.dtype(ml_dtypes.float6_e3m2fn),
    "F4": np.dtype(ml_dtypes.float4_e2m1fn),
}
"""All dtypes of the format. Those that cannot be averaged are refused later, with a better message
(`dtypes`)."""
DTYPE_BITS = {code: 8 * dtype.itemsize for code, dtype in NUMPY_DTYPES.items()}
"""Bits per value in a file. The format packs values of fewer than 8 bits, whereas numpy pads them
to a byte."""
DTYPE_BITS.update(F6_E2M3=6, F6_E3M2=6, F4=4)
_MEMBERS = {"dtype", "shape", "data_offsets"}
_METADATA = "__metadata__"
_TOTALS_KEY = "fedcore.totals"
LINEAGE_KEY = "fedcore.privacy"


@dataclass(frozen=True, slots=True)
class Tensor:
    """One tensor of a file; its bytes start ``offset`` bytes after the header."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    offset: int
    nbytes: int

    @property
    def values(self) -> int:
        """Number of values; 1 for a scalar."""
        return math.prod(self.shape)

    def __str__(self) -> str:
        return f"{self.dtype} {list(self.shape)}"


@dataclass(frozen=True)
class Layout:
    """The tensors of a file, in the order of their bytes. The JSON may have a different order.

    Attributes
    ----------
    tensors : tuple of Tensor
    header_bytes : int
        Length of the file's header, including the 8 bytes of its length; a tensor starts at byte
        ``header_bytes + offset``.
    data_bytes : int
        Length of all tensors together.
    roles : mapping or None
        See `fedcore.aggregation.tensors.roles`; None if the file does not say.
    names : tuple of str
        Tensor names in the order of the JSON header, which is the order in which the task created
        them.
    any_length : bool
        Whether a file may have another length of each tensor's first axis and still match. That is
        so for replies that a strategy concatenates. It is not stored in the header.
    totals : str
        The sums across sites that the model was trained with (`fedcore.protocol.sums.dump_totals`).
    lineage : str
        What the model has cost in privacy (`fedcore.protocol.lineage`). That is true only of these
        very weights, so neither `replaced` nor `encode` passes it on.
    agreed : mapping
        The entries of ``__metadata__`` that `fedcore.protocol.agreed_values` reads. They are not
        passed on either.
    """

    tensors: tuple[Tensor, ...]
    header_bytes: int
    data_bytes: int
    roles: Roles | None = None
    names: tuple[str, ...] = ()
    any_length: bool = field(default=False, compare=False)
    totals: str = field(default="", compare=False, repr=False)
    lineage: str = field(default="", compare=False, repr=False)
    agreed: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)

    @classmethod
    def from_header(cls, header: bytes | bytearray | memoryview) -> Layout:
        """Parse a header: the first `header_size` bytes of a file.

        Raises
        ------
        InvalidHeaderError
            It is not a valid header, or there are gaps between the tensors.
        """
        return cls._parse(bytes(header))

    @classmethod
    # All workers send the same header; a strategy also has those of its request and state.
    @lru_cache(maxsize=4)
    def _parse(cls, raw: bytes) -> Layout:
        """Implement `from_header` for hashable bytes, so that the result can be cached."""
        # The prefix states the header's length. If the prefix itself is cut off, report that.
        expected = PREFIX_BYTES
        if len(raw) >= PREFIX_BYTES:
            expected = header_size(raw)
        if len(raw) != expected:
            raise InvalidHeaderError(
                f"header length mismatch: got {len(raw)} bytes, expected {expected}"
            )
        by_name, metadata = _parse_entries(memoryview(raw)[PREFIX_BYTES:])
        roles = _roles_from_metadata(metadata, by_name)
        tensors = list(by_name.values())
        # Empty tensors have the same offset as the next one: they come before it, in the order of
        # the header.
        tensors.sort(key=lambda tensor: (tensor.offset, tensor.nbytes))

        # The tensors must neither overlap nor leave gaps.
        end = 0
        for tensor in tensors:
            if tensor.offset != end:
                raise InvalidHeaderError(
                    f"tensor {_quote(tensor.name)} starts at byte {tensor.offset}, expected {end}"
                )
            end += tensor.nbytes
        return cls(
            tuple(tensors),
            header_bytes=len(raw),
            data_bytes=end,
            roles=roles,
            names=tuple(by_name),
            totals=metadata.get(_TOTALS_KEY, ""),
            lineage=metadata.get(LINEAGE_KEY, ""),
            agreed={key: text for key, text in metadata.items() if key.startswith(HEADER_KEY)},
        )

    def replaced(self, tensors: Iterable[Tensor], names: Iterable[str] | None = None) -> Layout:
        """Return the layout of a new file with the same roles and totals, and these tensors.

        The tensors are stored in the given order. Their offsets and lengths are computed here.

        ``names`` is the order of the header, by default the current one. Unknown names are ignored,
        and unlisted tensors come last.
        """
        placed = []
        end = 0
        for tensor in tensors:
            nbytes = tensor.values * DTYPE_BITS[tensor.dtype] // 8
            placed.append(Tensor(tensor.name, tensor.dtype, tensor.shape, end, nbytes))
            end += nbytes

        if names is None:
            names = self.names
        present = {tensor.name for tensor in placed}
        listed_names = [name for name in names if name in present]
        all_names = [tensor.name for tensor in placed]
        header_order = tuple(dict.fromkeys(listed_names + all_names))  # without the repetitions

        # The header's length is known only once it is encoded, so it is 0 at first.
        layout = Layout(
            tuple(placed), 0, end, self.roles, header_order, self.any_length, self.totals
        )
        return replace(layout, header_bytes=len(layout.encode()))

    def renamed(self, names: Mapping[str, str]) -> Layout:
        """Return the layout of a file in which some tensors have new names, given by the old."""
        if names.keys().isdisjoint(self.names):
            return self
        tensors = [
            replace(tensor, name=names.get(tensor.name, tensor.name)) for tensor in self.tensors
        ]
        roles = self.roles and {names.get(name, name): role for name, role in self.roles.items()}
        header_order = [names.get(name, name) for name in self.names]
        return replace(self, roles=roles).replaced(tensors, header_order)

    def with_totals(self, totals: str) -> Layout:
        """Return the layout of a file with the same tensors, and other totals."""
        return replace(self, totals=totals).replaced(self.tensors)

    @cached_property
    def indices(self) -> dict[str, int]:
        """Index of each tensor in ``tensors``, by name."""
        return {tensor.name: index for index, tensor in enumerate(self.tensors)}

    def tensor(self, name: str) -> Tensor:
        """Return the tensor with this name."""
        return self.tensors[self.indices[name]]

    def role(self, name: str) -> TensorRole:
        """Return the role of a tensor."""
        return (self.roles or {}).get(name, TensorRole.TRAINED)

    def is_summed(self, tensor: Tensor) -> bool:
        """Return whether a tensor is added up without weights, instead of averaged."""
        return self.role(tensor.name) is TensorRole.SUM

    @property
    def file_bytes(self) -> int:
        """Length of the file."""
        return self.header_bytes + self.data_bytes

    def encode(self, metadata: Mapping[str, str] | None = None) -> bytes:
        """Return the header of a file with these tensors, their order, roles and totals.

        ``metadata`` has more entries for ``__metadata__``.
        """
        all_metadata = {}
        if self.roles is not None:
            all_metadata[ROLES_KEY] = dump_roles(self.roles)
        if self.totals:
            all_metadata[_TOTALS_KEY] = self.totals
        all_metadata.update(metadata or {})

        entries: dict[str, Any] = {}
        if all_metadata:
            entries[_METADATA] = all_metadata
        for tensor in map(self.tensor, self.names):
            entries[tensor.name] = {
                "dtype": tensor.dtype,
                "shape": list(tensor.shape),
                "data_offsets": [tensor.offset, tensor.offset + tensor.nbytes],
            }
        text = json.dumps(entries, ensure_ascii=False, separators=(",", ":")).encode()
        # Pad to a multiple of 8 bytes, so that the tensors start at an aligned address.
        text += b" " * (-len(text) % 8)
        return len(text).to_bytes(PREFIX_BYTES, "little") + text

    def allows_shape(self, tensor: Tensor, shape: tuple[int, ...]) -> bool:
        """Return whether values of this shape can take the place of one of these tensors."""
        if self.any_length:
            return len(shape) == len(tensor.shape) and shape[1:] == tensor.shape[1:]
        return shape == tensor.shape

    def differs_from(self, base: Layout) -> str | None:
        """Return the first difference in names, dtypes or shapes, or None.

        The order of the tensors does not matter, nor does the length of the first axis if ``base``
        allows any.
        """
        if self.tensors == base.tensors:
            return None
        for expected in base.tensors:
            if expected.name not in self.indices:
                return f"tensor {_quote(expected.name)} is missing"
            actual = self.tensor(expected.name)
            if actual.dtype != expected.dtype or not base.allows_shape(expected, actual.shape):
                allowance = ", with any length of the first axis" if base.any_length else ""
                return (
                    f"tensor {_quote(expected.name)} is {_shorten(str(actual))}, expected "
                    f"{_shorten(str(expected))} as in the global model{allowance}"
                )
        for tensor in self.tensors:
            if tensor.name not in base.indices:
                return f"tensor {_quote(tensor.name)} is not in the global model"
        return None


def header_size(prefix: bytes | bytearray | memoryview, limit_bytes: int = MAX_HEADER_BYTES) -> int:
    """Read the length of a file's header from its first 8 bytes. The result includes them.

    Raises
    ------
    InvalidHeaderError
        It is longer than ``limit_bytes``. Most likely this is not a safetensors file.
    """
    size = PREFIX_BYTES + int.from_bytes(prefix[:PREFIX_BYTES], "little")
    if size > limit_bytes:
        # The size is not quoted: it would reveal the first bytes of whatever file this is.
        raise InvalidHeaderError(
            f"the header would have more than {limit_bytes} bytes; is this a safetensors file?"
        )
    return size


def _parse_entries(text: memoryview) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return a header's tensors by name, and its metadata. Stop at the first mistake."""
    if bytes(text[:1]) != b"{":
        raise InvalidHeaderError("the header is not a JSON object")
    tensors = {}
    metadata = {}
    try:
        for name, value in read_members(text):
            if name == _METADATA:
                metadata = _parse_metadata(value)
            else:
                tensors[name] = _parse_tensor(name, _parse_entry(name, value))
    except InvalidHeaderError:
        raise  # the next clause would catch it too
    except ValueError as error:
        raise InvalidHeaderError(f"invalid header: {error}") from None
    return tensors, metadata


def _parse_metadata(text: memoryview) -> dict[str, str]:
    metadata: dict[str, str] = {}
    if bytes(text[:4]) == b"null":  # MLX writes this for files without metadata
        return metadata
    try:
        for name, value in islice(read_members(text), MAX_METADATA_ENTRIES + 1):
            metadata[name] = read_string(value)
    except ValueError as error:
        raise InvalidHeaderError(f"{_METADATA} must map strings to strings: {error}") from None
    if len(metadata) > MAX_METADATA_ENTRIES:
        raise InvalidHeaderError(f"{_METADATA} has more than {MAX_METADATA_ENTRIES} entries")
    return metadata


def _parse_entry(name: str, text: memoryview) -> Any:
    """Parse the description of a tensor strictly: without duplicate keys, NaN or infinity."""
    if len(text) > MAX_ENTRY_BYTES:
        raise InvalidHeaderError(
            f"the entry of tensor {_quote(name)} has more than {MAX_ENTRY_BYTES} bytes"
        )
    try:
        return _STRICT_DECODER.raw_decode(str(text, "utf-8"))[0]
    except RecursionError:
        raise InvalidHeaderError(f"tensor {_quote(name)} is nested too deeply") from None
    except InvalidHeaderError:
        raise  # from one of the hooks; the next clause would catch it too
    except ValueError as error:  # includes JSONDecodeError, and integers with too many digits
        raise InvalidHeaderError(f"tensor {_quote(name)} is not JSON: {error}") from None


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) != len(pairs):
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                raise InvalidHeaderError(f"{_quote(name)} appears twice")
            seen.add(name)
    return entries


def _refuse_constant(text: str) -> NoReturn:
    raise InvalidHeaderError(f"the header is not JSON: {text}")


_STRICT_DECODER = json.JSONDecoder(
    object_pairs_hook=_refuse_duplicates, parse_constant=_refuse_constant
)


def _roles_from_metadata(metadata: Mapping[str, str], tensors: Collection[str]) -> Roles | None:
    if ROLES_KEY not in metadata:
        return None
    try:
        return parse_roles(metadata[ROLES_KEY], tensors)
    except ValueError as error:
        raise InvalidHeaderError(
            f"{ROLES_KEY} in __metadata__ cannot be used: {_shorten(str(error))}"
        ) from None


def _parse_tensor(name: str, entry: Any) -> Tensor:
    """Check one entry of the header, which may be any JSON value, and return its tensor."""
    label = f"tensor {_quote(name)}"
    try:
        name.encode()  # JSON escapes can produce lone surrogates
    except UnicodeEncodeError:
        raise InvalidHeaderError(f"{label}: the name is not UTF-8") from None
    if not isinstance(entry, dict) or entry.keys() != _MEMBERS:
        raise InvalidHeaderError(
            f"{label} must have the members dtype, shape and data_offsets, and no others"
        )
    dtype = entry["dtype"]
    shape = entry["shape"]
    offsets = entry["data_offsets"]
    if not isinstance(dtype, str) or dtype not in DTYPE_BITS:
        raise InvalidHeaderError(f"{label} has an unknown dtype {_shorten(repr(dtype))}")
    if not _is_size_list(shape) or len(shape) > MAX_RANK:
        raise InvalidHeaderError(
            f"{label} has an invalid shape {_shorten(repr(shape))}; expected a list of up to "
            f"{MAX_RANK} sizes below {MAX_EXTENT}"
        )
    if not _is_size_list(offsets) or len(offsets) != 2 or offsets[0] > offsets[1]:
        raise InvalidHeaderError(
            f"{label} has invalid data_offsets {_shorten(repr(offsets))}; expected [start, end]"
        )
    start, end = offsets
    nbytes = end - start
    bits = math.prod(shape) * DTYPE_BITS[dtype]
    if bits != nbytes * 8:
        needed = _shorten(str((bits + 7) // 8))
        raise InvalidHeaderError(
            f"{label} has {nbytes} bytes, expected {needed} for dtype {dtype} and shape "
            f"{_shorten(repr(shape))}"
        )
    return Tensor(name, dtype, tuple(shape), start, nbytes)


def _is_size_list(values: Any) -> bool:
    if not isinstance(values, list):
        return False
    # `isinstance` would also accept booleans.
    return all(type(value) is int and 0 <= value < MAX_EXTENT for value in values)


def _quote(name: str) -> str:
    return _shorten(repr(name))


def _shorten(text: str) -> str:
    """Truncate untrusted text, which may be megabytes long, for logs and CSV files."""
    return text if len(text) <= 120 else f"{text[:100]}...{text[-10:]}"
