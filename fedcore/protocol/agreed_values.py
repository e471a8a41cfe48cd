"""What a model's numbers mean: the values that its workers have agreed on, such as the classes.

A model's file has them in its header: the hashes as ``fedcore.agreed``, in the format of
`fedcore.protocol.fingerprints`, and each value as JSON in ``fedcore.agreed.NAME``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from pydantic import BaseModel, ConfigDict

from fedcore._util.text import printable, shorten
from fedcore.protocol.fingerprints import ORDER_SUFFIX, named_hashes

if TYPE_CHECKING:
    from collections.abc import Mapping

HEADER_KEY = "fedcore.agreed"
MAX_VALUES = 16
MAX_VALUE_CHARS = 64 * 1024
"""Of one value as JSON. That is enough for about 4,000 names of classes."""
_SHOWN_CHARS = 200


class AgreedValues(BaseModel):
    """The hashes of the agreed values, and those values that are kept, by name."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    hashes: dict[str, str] = {}
    values: dict[str, str] = {}
    """Each as JSON."""
    is_in_model: bool = True
    """Whether the model's file gets them. Models are passed around, and a hash confirms a guess."""

    @property
    def is_withheld(self) -> bool:
        """Whether there are hashes that only a run directory has."""
        return bool(self.hashes) and not self.is_in_model

    @classmethod
    def of_worker(cls, fingerprint: str, values: Mapping[str, str] | None) -> Self:
        """Read a registration. A worker without ``values`` has not released even its hashes."""
        hashes = named_hashes(fingerprint)
        kept = {name: text for name, text in (values or {}).items() if name in hashes}
        return cls(hashes=hashes, values=kept, is_in_model=values is not None)

    @classmethod
    def of_header(cls, metadata: Mapping[str, str]) -> Self:
        """Read the entries that `to_header` has returned."""
        values = {
            key.removeprefix(f"{HEADER_KEY}."): text
            for key, text in metadata.items()
            if len(text) <= MAX_VALUE_CHARS
        }
        return cls.of_worker(metadata.get(HEADER_KEY, "")[:MAX_VALUE_CHARS], values)

    def to_header(self) -> dict[str, str]:
        """Return the entries for ``__metadata__`` of a model's file."""
        if not (self.is_in_model and self.hashes):
            return {}
        hashes = "".join(f";{name}={digest}" for name, digest in sorted(self.hashes.items()))
        values = {f"{HEADER_KEY}.{name}": text for name, text in sorted(self.values.items())}
        return {HEADER_KEY: hashes, **values}

    def find_difference(self, other: AgreedValues) -> str | None:
        """Return the name of a value that both have, and that differs."""
        for name, digest in other.hashes.items():
            # The hash of the same classes depends on whether they come from a dataset or `agree`.
            is_same_value = name in self.values and self.values[name] == other.values.get(name)
            if self.hashes.get(name, digest) != digest and not is_same_value:
                return name
        return None


def describe_difference(name: str, model: AgreedValues, user: AgreedValues, user_name: str) -> str:
    """Return why a model cannot be used by a worker or a script, and what to do."""
    if name.endswith(ORDER_SUFFIX):
        problem = f'the order of the keys in "{name.removesuffix(ORDER_SUFFIX)}"'
    else:
        problem = f'"{name}"'
    message = f"{user_name} differs from the model's training in {problem}"
    if name in model.values and name in user.values:
        message += f": {_show(user.values[name])} instead of {_show(model.values[name])}"
    return (
        f"{message}, so the model's outputs would mean something else. Make the values equal: "
        "check their spelling, and if a class is missing, give the full list of classes. If the "
        f'difference is meant, pass agree={{"{name.removesuffix(ORDER_SUFFIX)}": None}}'
    )


def _show(text: str) -> str:
    return printable(shorten(text, _SHOWN_CHARS))
