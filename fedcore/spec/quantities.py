"""Kubernetes quantities, such as ``500m`` and ``4Gi``."""

from __future__ import annotations

import re

_QUANTITY = re.compile(
    r"([-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+))(?:([KMGTPE]i|[numkMGTPE])|([eE][-+]?[0-9]+))?"
)
_FACTORS = {
    **{f"{prefix}i": 1024.0**power for power, prefix in enumerate("KMGTPE", start=1)},
    **{prefix: 1000.0**power for power, prefix in enumerate("kMGTPE", start=1)},
    **{prefix: 1000.0**-power for power, prefix in enumerate("mun", start=1)},
}


def parse_quantity(quantity: object) -> float | None:
    """Return the value of a quantity, or None if it is not one."""
    match = _QUANTITY.fullmatch(str(quantity).strip())
    if match is None:
        return None
    number, suffix, exponent = match.groups(default="")
    return float(number + exponent) * _FACTORS.get(suffix, 1.0)
