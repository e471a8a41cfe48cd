"""The settings and the seeds of a sweep."""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from itertools import product
from typing import TYPE_CHECKING, NamedTuple

import yaml

from fedcore._util.files.yaml_size import YamlTooLargeError, check_yaml_size
from fedcore.jobs.errors import JobError
from fedcore.spec.loading import InvalidJobError
from fedcore.spec.loading.files import read_text

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

SETTINGS_FILE = "sweep.yaml"
MAX_RUNS = 10_000


class Setting(NamedTuple):
    """One row of the table: its name, and the path and value of each field that it changes."""

    name: str
    assignments: tuple[tuple[str, str], ...] = ()


def read_settings(file: Path) -> list[Setting]:
    """Read a YAML file that maps each name to fields and their values, or raise `JobError`."""
    # Values stay text, so that they mean the same as after --set.
    try:
        text = read_text(file)
        check_yaml_size(text)
        root = yaml.compose(text, yaml.SafeLoader)
    except InvalidJobError as error:
        raise JobError(f"cannot read {error}") from None
    except (ValueError, yaml.YAMLError) as error:
        raise JobError(f"cannot read {file}: {error}") from None
    settings = []
    for name, fields in _entries(root, file):
        assignments = [(path, _as_text(value)) for path, value in _entries(fields, file)]
        settings.append(Setting(name, tuple(assignments)))
    if not settings:
        raise JobError(f"{file} has no settings")
    return settings


def _entries(node: yaml.Node | None, file: Path) -> list[tuple[str, yaml.Node]]:
    if node is None or node.value == "":
        return []
    if not isinstance(node, yaml.MappingNode):
        example = "FedProx: {spec.workload.proximalMu: 0.01}"
        raise JobError(f"{file}:{node.start_mark.line + 1}: expected a mapping, as in `{example}`")
    return [(str(key.value), value) for key, value in node.value]


def _as_text(node: yaml.Node) -> str:
    return str(node.value if isinstance(node, yaml.ScalarNode) else yaml.serialize(node))


def parse_axis(text: str) -> list[Setting]:
    """Return a setting for each value in ``PATH=VALUE,VALUE``, or raise ValueError."""
    path, _, listed = text.partition("=")
    sequence = f"[{listed}]"
    try:
        check_yaml_size(sequence)
        root = yaml.compose(sequence, yaml.SafeLoader)
        nodes = root.value if isinstance(root, yaml.SequenceNode) else []
    except YamlTooLargeError as error:
        raise ValueError(f"{path}: {error}") from None
    except yaml.YAMLError:
        nodes = []
    if not path or not nodes:
        raise ValueError(f'"{text}" is not PATH=VALUE,VALUE, as in spec.workload.epochs=1,5')
    short_path = path.removeprefix("spec.").removeprefix("task.parameters.")
    values = [_as_text(node).strip() for node in nodes]
    return [Setting(f"{short_path}={value}", ((path, value),)) for value in values]


def format_axis(path: str, values: Sequence[object]) -> str:
    """Return the text for `parse_axis`."""
    texts = [json.dumps(value, default=str, ensure_ascii=False) for value in values]
    return f"{path}={','.join(texts)}"


def combine(axes: Sequence[Sequence[Setting]]) -> list[Setting]:
    """Return every combination of one setting from each axis, or raise `JobError`."""
    check_run_count(math.prod(map(len, axes)))
    settings: dict[str, Setting] = {}
    for parts in product(*axes):
        name = " ".join(part.name for part in parts) or "default"
        if name in settings:
            raise JobError(f'the setting "{name}" appears twice')
        assignments: list[tuple[str, str]] = []
        for part in parts:
            assignments += part.assignments
        for path, times in Counter(path for path, _ in assignments).items():
            if times > 1:
                raise JobError(f'the setting "{name}" has two values for {path}')
        settings[name] = Setting(name, tuple(assignments))
    return list(settings.values())


def check_run_count(runs: int) -> None:
    """Raise `JobError` if a sweep may not have that many runs."""
    if runs > MAX_RUNS:
        raise JobError(f"these are {runs} runs; a sweep may have {MAX_RUNS}")


def parse_seeds(text: str) -> list[int]:
    """Return the seeds in a text such as ``1,42-46``, or raise ValueError."""
    seeds: dict[int, None] = {}
    for part in text.split(","):
        match = re.fullmatch(r"\s*(\d{1,10})(?:-(\d{1,10}))?\s*", part)
        span = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
        if not span:
            raise ValueError(f'"{part}" is neither a seed nor a range such as 0-4')
        seeds |= dict.fromkeys(span[: MAX_RUNS + 1])
        if len(seeds) > MAX_RUNS:
            raise ValueError(f"these are too many seeds; a sweep may have {MAX_RUNS} runs")
    return list(seeds)
