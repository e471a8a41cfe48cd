"""The list of transforms."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.aggregation.transforms.clipping import Clipping
from fedcore.aggregation.transforms.weight_cap import WeightCap

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.aggregation.transforms.transform import Transform

TRANSFORMS: dict[str, type[Transform]] = {kind.option.path: kind for kind in (Clipping, WeightCap)}
"""All transforms by the path of their field, in the order in which they are applied."""


def make_transforms(values: Mapping[str, Any]) -> list[Transform]:
    """Return the transforms for the values of these fields, which are given by path."""
    return [kind(values[path]) for path, kind in TRANSFORMS.items() if path in values]
