"""Parse a grid, and expand it to one validated job for each combination of values and each seed.

A *setting* is one combination of values. A *trial* is a setting with a seed, and has its own run
directory.
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass
from itertools import permutations, product
from typing import TYPE_CHECKING, TypeAlias

from fedcore._util.text import count, first_names
from fedcore.jobs.sweep.errors import SweepError
from fedcore.spec.field_schema import at, is_text, parse_field, show_field
from fedcore.spec.loading import InvalidJobError, dump_job

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.spec import FederatedJob

Setting: TypeAlias = tuple[tuple[str, str], ...]
"""Pairs of a field's path and its value, as for ``--set``."""

_SEED = "spec.seed"
_BRACKETS = {"(": ")", "[": "]", "{": "}"}
_QUOTES = "\"'"
_NAME_LENGTH = 80


@dataclass(frozen=True, slots=True)
class Axis:
    """A field of the job, and the values to try."""

    path: str
    values: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a sweep."""

    setting: Setting
    job: FederatedJob

    @property
    def seed(self) -> int:
        """The seed of the job."""
        return self.job.spec.seed

    @property
    def name(self) -> str:
        """Name of the run directory.

        It depends on neither the order of the axes nor the other trials, so a sweep can be
        extended.
        """
        pairs = sorted(self.setting)
        words = re.sub(r"[^A-Za-z0-9.]+", "-", " ".join(value for _, value in pairs))[
            :_NAME_LENGTH
        ].strip("-.")
        # Different values may have the same words.
        digest = hashlib.sha256(json.dumps(pairs).encode()).hexdigest()[:8] if pairs else ""
        return "-".join(filter(None, [words, f"seed{self.seed}", digest]))


def parse_axis(text: str) -> Axis:
    """Parse ``PATH=VALUE,VALUE``. A comma inside brackets or quotes belongs to the value.

    Raises
    ------
    ValueError
        The syntax is wrong, or a value is empty or repeated.

    Examples
    --------
    >>> parse_axis('spec.task.parameters.layers=[64,64],"a,b"').values
    ('[64,64]', 'a,b')
    """
    name, equals, listed = text.partition("=")
    if not equals:
        raise ValueError(
            f'invalid grid "{text}"; allowed: PATH=VALUE,VALUE, for example '
            "spec.workload.epochs=1,5"
        )
    path, values = parse_field(name.strip()), _split(listed)
    if not all(values):
        raise ValueError(f'"{text}" has an empty value; write "" for an empty string')
    if is_text(path):  # other fields are parsed as YAML, which removes the quotes
        values = [
            value[1:-1] if re.fullmatch(r""""[^"]*"|'[^']*'""", value) else value
            for value in values
        ]
    if repeated := next((value for value in values if values.count(value) > 1), None):
        raise ValueError(f'"{text}" has the value {repeated} more than once')
    return Axis(show_field(path), tuple(values))


def _split(text: str) -> list[str]:
    values = [""]
    closing: list[str] = []
    for sign in text:
        if closing and sign == closing[-1]:
            closing.pop()
        elif closing and closing[-1] in _QUOTES:
            pass
        elif sign in _BRACKETS:
            closing.append(_BRACKETS[sign])
        elif sign in _QUOTES and not values[-1][-1:].isalnum():  # not an apostrophe
            closing.append(sign)
        elif sign in _BRACKETS.values():
            raise ValueError(f"unexpected {sign} in {text}; put the value in quotes")
        elif sign == "," and not closing:
            values.append("")
            continue
        values[-1] += sign
    if closing:
        raise ValueError(f"missing {closing[-1]} in {text}")
    return [value.strip() for value in values]


def _short_names(setting: Setting) -> list[str]:
    """Return the last part of each field's path, or the whole path if another field ends alike."""
    ends = [parse_field(path)[-1] for path, _ in setting]
    return [
        end if isinstance(end, str) and ends.count(end) == 1 else path
        for end, (path, _) in zip(ends, setting, strict=True)
    ]


def describe(setting: Setting) -> str:
    """Return a label such as ``partition=iid, epochs=5``."""
    return ", ".join(
        f"{name}={value}" for name, (_, value) in zip(_short_names(setting), setting, strict=True)
    )


def expand(
    axes: Sequence[Axis], overrides: Setting, seeds: int, load: Callable[[Setting], FederatedJob]
) -> list[Trial]:
    """Validate all settings and return the trials, ordered by seed, so that an unfinished sweep has
    results for every setting.

    Parameters
    ----------
    axes : sequence of Axis
        The grid. Without axes, only the seed varies.
    overrides : Setting
        Values for all trials.
    seeds : int
        Number of seeds. They count up from ``spec.seed``.
    load : callable
        Returns the job with the given overrides, or raises `InvalidJobError`.

    Raises
    ------
    SweepError
        The axes conflict, or a setting is invalid or has no effect.
    """
    _check_overlaps(axes, overrides)
    settings = list(product(*([(axis.path, value) for value in axis.values] for axis in axes)))
    jobs: dict[Setting, FederatedJob] = {}
    problems: dict[str, list[Setting]] = {}
    for setting in settings:
        try:
            jobs[setting] = load((*overrides, *setting))
        except InvalidJobError as error:
            for problem in error.problems:
                is_axis = any(problem.override == axis.path for axis in axes)
                text = problem.describe(override_prefix="--grid ") if is_axis else str(problem)
                problems.setdefault(text, []).append(setting)
    if problems:
        lines = [
            problem
            if len(found) == len(settings)
            else f"{problem} (with {first_names([f'[{describe(one)}]' for one in found], 3)})"
            for problem, found in problems.items()
        ]
        raise SweepError(
            (
                f"{count(len(problems), 'problem')} in {len(settings) - len(jobs)} of "
                f"{count(len(settings), 'setting')}"
            ),
            *lines,
        )
    seen: dict[str, Setting] = {}
    for setting, job in jobs.items():
        if (other := seen.setdefault(dump_job(job), setting)) != setting:
            raise SweepError(
                f"[{describe(other)}] and [{describe(setting)}] give the same job; the values are "
                "equal, or --simulate overrides the field"
            )
        if job.spec.seed + seeds - 1 > (largest := at(parse_field(_SEED))["maximum"]):
            raise SweepError(
                f"{seeds} seeds from {job.spec.seed} exceed the largest seed, {largest}; lower "
                f"{_SEED}"
            )
    return [
        Trial(setting, _with_seed(job, job.spec.seed + offset))
        for offset in range(seeds)
        for setting, job in jobs.items()
    ]


def _check_overlaps(axes: Sequence[Axis], overrides: Setting) -> None:
    """Refuse values that another value would replace."""
    if any(_contains(axis.path, _SEED) for axis in axes):
        raise SweepError(
            f"--grid cannot vary {_SEED}; use --seeds for their number, and --set {_SEED}=N for "
            "the first"
        )
    for axis, other in permutations(axes, 2):
        if _contains(axis.path, other.path):
            raise SweepError(
                f"--grid {axis.path} and --grid {other.path} set the same field; list all its "
                "values in one --grid"
            )
    for axis, (path, _) in product(axes, overrides):
        if _contains(axis.path, path):
            raise SweepError(f"--grid {axis.path} would replace --set {path}; remove one of them")


def _contains(outer: str, inner: str) -> bool:
    steps = parse_field(outer)
    try:
        return parse_field(inner)[: len(steps)] == steps
    except ValueError:  # reported when the job is loaded
        return False


def _with_seed(job: FederatedJob, seed: int) -> FederatedJob:
    return job.model_copy(update={"spec": job.spec.model_copy(update={"seed": seed})})
