"""Read the ``pyproject.toml`` of a Flower app, and derive its run config and node config from the
parameters of a job.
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
EVALUATING_NODES, INITIAL_ARRAYS = "flower.evaluating-nodes", "flower.initial-arrays"
"""Task parameters that are derived from the ServerApp: the size of the sample that evaluates, and
``node`` if a node provides the model."""
WEIGHT_KEY = "flower.weighted-by"
"""Task parameter with the ``weighted_by_key`` of stock FedAvg, unless it is one of
`DEFAULT_WEIGHT_KEYS`. Sites approve it with the job."""
DEFAULT_WEIGHT_KEYS = ("num-examples", "num_examples")
RUN_ID, SERVER_ID, FIRST_NODE_ID = 1, 1, 2
"""A node's ID is its index plus `FIRST_NODE_ID`, because Flower reserves 1 for the server."""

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
        federation = _flatten(_table(federations, str(federations.get("default"))))
        return cls(
            folder,
            str(_table(content, "project").get("name", folder.name)),
            components,
            defaults,
            federation,
        )

    @classmethod
    def find(cls, job_dir: Path | None = None) -> Self:
        """Read the app in the job's folder or, without one, the first app on the Python path.

        Raise `FlowerAppError` if there is none.
        """
        for folder in map(Path, sys.path) if job_dir is None else [job_dir]:
            if is_flower_app(folder / PYPROJECT):
                return cls.read(folder)
        raise FlowerAppError(
            f"there is no {PYPROJECT} with [tool.flwr.app]; set FEDCORE_JOB_DIR to the folder of "
            "the Flower app"
        )

    def load(self, component: str) -> Any:
        """Import ``serverapp`` or ``clientapp``, or
        raise `fedcore.tasks.errors.EntrypointError`.
        """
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
            if name.startswith(NODE_CONFIG) or name in {
                EVALUATING_NODES,
                INITIAL_ARRAYS,
                WEIGHT_KEY,
            }:
                continue
            if name not in config:
                raise InvalidParameterError(
                    name, text, ", ".join(config) or "none", "it is not in tool.flwr.app.config"
                )
            value, default = _parse(text), config[name]
            if isinstance(default, str):
                value = value if isinstance(value, str) else text
            elif _TYPE_NAMES.get(type(value)) != _TYPE_NAMES[type(default)]:
                raise InvalidParameterError(name, text, _TYPE_NAMES[type(default)])
            config[name] = value
        return config


def node_config(
    parameters: Mapping[str, str], index: int, nodes: int, data_dir: Path | None
) -> dict[str, Any]:
    """Return a node's config: its partition, as in Flower's simulation, and the task parameters
    that begin with `NODE_CONFIG`.

    Raises
    ------
    InvalidParameterError
        A value refers to ``{data}``, but this node has no data folder.
    """
    config: dict[str, Any] = {"partition-id": index, "num-partitions": nodes}
    for name, text in parameters.items():
        if name.startswith(NODE_CONFIG):
            if "{data}" in text and data_dir is None:
                raise InvalidParameterError(name, text, "{data} only where FEDCORE_DATA is set")
            config[name.removeprefix(NODE_CONFIG)] = _parse(
                text.replace("{index}", str(index)).replace("{data}", str(data_dir))
            )
    return config


def _parse(text: str) -> Any:
    """Return the TOML scalar in a text, or else the text itself."""
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
    return value if isinstance(value, bool | int | float | str) else text


def _table(content: Any, *path: str) -> dict[str, Any]:
    for name in path:
        content = content.get(name) if isinstance(content, dict) else None
    return content if isinstance(content, dict) else {}


def _flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for name, value in table.items():
        flat |= (
            _flatten(value, f"{prefix}{name}.")
            if isinstance(value, dict)
            else {prefix + name: value}
        )
    return flat
