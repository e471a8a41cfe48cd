"""Find trackers by name, and check that they can be used."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from typing import TypeAlias

from fedcore._util.extras import install_hint
from fedcore.runs.trackers.protocol import Tracker

Maker: TypeAlias = Callable[[], Tracker]


class TrackerError(Exception):
    """A tracker cannot be used."""


@dataclass(frozen=True, slots=True)
class _Shipped:
    needs: str
    """Module that it imports."""
    extra: str
    """Extra of this package that installs the module."""
    entry: str
    variables: Mapping[str, str]
    """Required environment variables and their meaning."""


_SHIPPED = {
    "tensorboard": _Shipped(
        "tensorboardX", "tensorboard", "fedcore.runs.trackers.tensorboard:TensorBoard", {}
    ),
    "mlflow": _Shipped(
        "mlflow",
        "mlflow",
        "fedcore.runs.trackers.mlflow:MLflow",
        {"MLFLOW_TRACKING_URI": "the address of the server, for example http://127.0.0.1:5000"},
    ),
}


def split_names(texts: Iterable[str]) -> tuple[str, ...]:
    """Split comma-separated names, and remove duplicates."""
    names = (name.strip() for name in ",".join(texts).split(","))
    return tuple(dict.fromkeys(name for name in names if name))


def find_trackers(names: Iterable[str]) -> dict[str, Maker]:
    """Return the constructor of each tracker by name.

    Built-in ones are not imported yet, because that takes seconds.

    Raises
    ------
    TrackerError
        A tracker is unknown, not installed, or lacks a setting.
    """
    makers = {}
    for name in names:
        is_custom = ":" in name  # MODULE:CLASS
        makers[name] = _custom(name) if is_custom else _shipped(name)
    return makers


def _shipped(name: str) -> Maker:
    tracker = _SHIPPED.get(name)
    if tracker is None:
        raise TrackerError(
            f'unknown tracker "{name}"; choose {", ".join(_SHIPPED)} or your own MODULE:CLASS'
        )
    if find_spec(tracker.needs) is None:
        raise TrackerError(
            f"{name}: {tracker.needs} is not installed; {install_hint(tracker.extra)}"
        )
    for variable, meaning in tracker.variables.items():
        if not os.environ.get(variable):
            raise TrackerError(f"{name}: {variable} is not set; set it to {meaning}")
    return lambda: _load(tracker.entry)()  # noqa: PLW0108 - import it in the tracker's thread


def _custom(name: str) -> Maker:
    try:
        return _load(name)
    except Exception as error:  # the user's module may raise anything when it is imported
        raise TrackerError(
            f"{name}: cannot be imported: {error} (it must be installed, or on PYTHONPATH)"
        ) from error


def _load(entry: str) -> Maker:
    module, _, attribute = entry.partition(":")
    maker: Maker = getattr(import_module(module), attribute)
    if not callable(maker):
        raise TypeError(f"{attribute} is {type(maker).__name__}, not a class")
    return maker
