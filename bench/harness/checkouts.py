"""Run the processes of a job from another checkout of FedCore."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING
from unittest.mock import patch

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from pathlib import Path


def using_checkout(checkout: Path) -> AbstractContextManager[object]:
    """Return a context in which new processes import FedCore from a checkout."""
    # Without its kernels, a control would be slow, and every ratio too good.
    if not any((checkout / "fedcore").rglob("_kernels.so")):
        raise SystemExit(f"{checkout} has no compiled kernels; run `make .venv/.base` there")
    folders = [checkout.resolve(), checkout.resolve() / "operator"]
    return patch.dict(os.environ, PYTHONPATH=os.pathsep.join(map(str, folders)))
