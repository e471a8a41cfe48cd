"""Read the ``pyproject.toml`` of a Flower app.

The app's run config and node config follow from it and from the parameters of a job.
"""

from __future__ import annotations

import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore.tasks.errors import InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Mapping

NODE_CONFIG = "node-config."
"""Prefix of the task parameters that go into ``node_config``."""
EVALUATING_NODES = "flower.evaluating-nodes"
"""Task parameter with the size of the sample that evaluates, unless all nodes do."""
INITIAL_ARRAYS = "flower.initial-arrays"
"""Task parameter that is ``node`` if a node provides the initial model."""
WEIGHT_KEY = "flower.weighted-by"
"""Task parameter with the ``weighted_by_key`` of stock FedAvg, unless it is one of
`DEFAULT_WEIGHT_KEYS`. Sites approve it with the job."""
DEFAULT_WEIGHT_KEYS = ("num-examples", "num_examples")
RUN_ID = 1
SERVER_ID = 1
FIRST_NODE_ID = 2
"""A node's ID is its index plus `FIRST_NODE_ID`, because Flower reserves 1 for the server."""

_DERIVED_PARAMETERS = {EVALUATING_NODES, INITIAL_ARRAYS, WEIGHT_KEY}
_TYPE_NAMES = {bool: "true or false", int: "a number", float: "a number"}


@dataclass(frozen=True, slots=True)
class FlowerProject:
    """The settings of a Flower app."""

    folder: Path
    name: str
    components: Mapping[str, str]
    """``serverapp`` and ``clientapp``, each as ``module:attribute``."""
    defaults: Mapping[str, Any]
    """``tool.flwr.app.config``, with the names of nested tables joined by dots."""
    federation: Mapping[str, Any]
    """The settings of the default federation, named in the same way."""

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Read the app in a folder, or raise `FlowerAppError`."""
        try:
            content = tomllib.loads((folder / PYPROJECT).read_text("utf-8"))
        except (OSError, ValueError) as error:
            raise FlowerAppError(f"cannot read the Flower app: {error}") from None
        components = _table(content, "tool", "flwr", "app", "components")
        for name in ("serverapp", "clientapp"):
            if not isinstance(components.get(name), str):
                raise FlowerAppError(f'tool.flwr.app.components needs {name} = "MODULE:ATTRIBUTE"')
        defaults = _flatten(_table(content, "tool", "flwr", "app", "config"))
        for name, value in defaults.items():
            if not isinstance(value, bool | int | float | str):
                raise FlowerAppError(
                    f"tool.flwr.app.config.{name} must be a number, a string, true or false"
                )
        federations = _table(content, "tool", "flwr", "federations")
        default_federation = str(federations.get("default"))
        federation = _flatten(_table(federations, default_federation))
        project_name = str(_table(content, "project").get("name", folder.name))
        return cls(folder, project_name, components, defaults, federation)

    @classmethod
    def find(cls, job_dir: Path | None = None) -> Self:
        """Read the app in the job's folder or, without one, the first app on the Python path.

        Raise `FlowerAppError` if there is none.
        """
        folders = map(Path, sys.path) if job_dir is None else [job_dir]
        for folder in folders:
            if is_flower_app(folder / PYPROJECT):
                return cls.read(folder)
        raise FlowerAppError(
            f"there is no {PYPROJECT} with [tool.flwr.app]; set FEDCORE_JOB_DIR to the folder of "
            "the Flower app"
        )

    def load(self, component: str) -> Any:
        """Import ``serverapp`` or ``clientapp``, or raise `EntrypointError`."""
        return load_entrypoint(self.components[component], self.folder)

    def run_config(self, parameters: Mapping[str, str]) -> dict[str, Any]:
        """Return the app's config, overridden by the task's parameters.

        Raises
        ------
        InvalidParameterError
            The app has no such setting, or a value has the wrong type.
        """
        config = dict(self.defaults)
        for name, text in parameters.items():
            if name.startswith(NODE_CONFIG) or name in {*_DERIVED_PARAMETERS, "codebook"}:
                continue
            if name not in config:
                allowed = ", ".join(config) or "none"
                raise InvalidParameterError(
                    name, text, allowed, "it is not in tool.flwr.app.config"
                )
            config[name] = _parse_like(config[name], name, text)
        return config


def node_config(
    parameters: Mapping[str, str], index: int, nodes: int, data_dir: Path | None
) -> dict[str, Any]:
    """Return a node's config: its partition, and the task parameters that begin with `NODE_CONFIG`.

    The partition has the same keys as in Flower's simulation.

    Raises
    ------
    InvalidParameterError
        A value refers to ``{data}``, but this node has no data folder.
    """
    config: dict[str, Any] = {"partition-id": index, "num-partitions": nodes}
    for name, text in parameters.items():
        if not name.startswith(NODE_CONFIG):
            continue
        if "{data}" in text and data_dir is None:
            raise InvalidParameterError(name, text, "{data} only with --data")
        filled_in = text.replace("{index}", str(index)).replace("{data}", str(data_dir))
        config[name.removeprefix(NODE_CONFIG)] = _parse(filled_in)
    return config


def _parse_like(default: Any, name: str, text: str) -> Any:
    """Return the value of a parameter, which must be of the same kind as its default."""
    value = _parse(text)
    if isinstance(default, str):
        return value if isinstance(value, str) else text  # a string needs no quotes
    # By name, so that integers and floats can replace each other.
    expected = _TYPE_NAMES[type(default)]
    if _TYPE_NAMES.get(type(value)) != expected:
        raise InvalidParameterError(name, text, expected)
    return float(value) if isinstance(default, float) else value  # a job stores 1.0 as 1


def _parse(text: str) -> Any:
    """Return the TOML scalar in a text, or else the text itself."""
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
    return value if isinstance(value, bool | int | float | str) else text


def _table(content: Any, *path: str) -> dict[str, Any]:
    """Return the nested table at a path, or an empty one if there is none."""
    for name in path:
        content = content.get(name) if isinstance(content, dict) else None
    return content if isinstance(content, dict) else {}


def _flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables, with their names joined by dots."""
    flat: dict[str, Any] = {}
    for name, value in table.items():
        if isinstance(value, dict):
            flat |= _flatten(value, f"{prefix}{name}.")
        else:
            flat[prefix + name] = value
    return flat
