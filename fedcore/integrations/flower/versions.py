"""The versions of Flower that FedCore supports."""

import re
from importlib import metadata

from fedcore.integrations.flower.errors import FlowerAppError

OLDEST, NEWEST = (1, 40), (1, 42)
"""Versions of flwr that are tested. Older ones need a version of cryptography that FedCore does not accept."""


def check_flwr_version() -> None:
    """Raise `FlowerAppError` unless a tested version of Flower is installed."""
    wanted = f"flwr>={OLDEST[0]}.{OLDEST[1]},<{NEWEST[0]}.{NEWEST[1] + 1}"
    try:
        version = metadata.version("flwr")
    except metadata.PackageNotFoundError:
        raise FlowerAppError(f'a Flower app needs Flower; install it with: pip install "{wanted}"') from None
    if not OLDEST <= tuple(map(int, re.findall(r"\d+", version)[:2])) <= NEWEST:
        raise FlowerAppError(f'flwr {version} is not supported; install a tested version with: pip install "{wanted}"')
