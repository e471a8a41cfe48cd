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
        if not pairs:
            return f"seed{self.seed}"
        values = " ".join(value for _, value in pairs)
        words = re.sub(r"[^A-Za-z0-9.]+", "-", values)[:_NAME_LENGTH].strip("-.")
        # Different values may have the same words, or none.
        digest = hashlib.sha256(json.dumps(pairs).encode()).hexdigest()[:8]
        return f"{words}-seed{self.seed}-{digest}".removeprefix("-")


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
    path = parse_field(name.strip())
    values = _split(listed)
    if not all(values):
        raise ValueError(f'"{text}" has an empty value; write "" for an empty string')
    if is_text(path):  # other fields are parsed as YAML, which removes the quotes
        values = [_unquote(value) for value in values]
    for value in values:
        if value and values.count(value) > 1:
            raise ValueError(f'"{text}" has the value {value} more than once')
    return Axis(show_field(path), tuple(values))


def _unquote(value: str) -> str:
    is_quoted = re.fullmatch(r""""[^"]*"|'[^']*'""", value)
    return value[1:-1] if is_quoted else value


def _split(text: str) -> list[str]:
    """Split a list at the commas that are outside of brackets and quotes."""
    values = [""]
    closing: list[str] = []  # the signs that close what is open, the innermost last
    for sign in text:
        if closing and sign == closing[-1]:
            closing.pop()
        elif closing and closing[-1] in _QUOTES:
            pass  # inside quotes, no other sign has a meaning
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


def describe(setting: Setting) -> str:
    """Return a label such as ``partition=iid, epochs=5``."""
    last_steps = [parse_field(path)[-1] for path, _ in setting]
    parts = []
    for last_step, (path, value) in zip(last_steps, setting, strict=True):
        # The last step of a path is enough, unless it is an index or another field ends alike.
        is_clear = isinstance(last_step, str) and last_steps.count(last_step) == 1
        name = last_step if is_clear else path
        parts.append(f"{name}={value}")
    return ", ".join(parts)


def expand(
    axes: Sequence[Axis], overrides: Setting, seeds: int, load: Callable[[Setting], FederatedJob]
) -> list[Trial]:
    """Validate all settings, and return the trials.

    They are ordered by seed, so that an unfinished sweep has results for every setting.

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
    jobs = _load_settings(axes, overrides, load)

    largest_seed = at(parse_field(_SEED))["maximum"]
    settings_by_job: dict[str, Setting] = {}
    for setting, job in jobs.items():
        first = settings_by_job.setdefault(dump_job(job), setting)
        if first != setting:
            raise SweepError(
                f"[{describe(first)}] and [{describe(setting)}] give the same job; the values are "
                "equal, or --simulate overrides the field"
            )
        if job.spec.seed + seeds - 1 > largest_seed:
            raise SweepError(
                f"{seeds} seeds from {job.spec.seed} exceed the largest seed, {largest_seed}; "
                f"lower {_SEED}"
            )

    trials = []
    for offset in range(seeds):
        for setting, job in jobs.items():
            trials.append(Trial(setting, replace_spec(job, seed=job.spec.seed + offset)))
    return trials


def _load_settings(
    axes: Sequence[Axis], overrides: Setting, load: Callable[[Setting], FederatedJob]
) -> dict[Setting, FederatedJob]:
    """Return the job of each setting, or raise a `SweepError` with the problems of all."""
    paths = [axis.path for axis in axes]
    combinations = list(product(*(axis.values for axis in axes)))
    jobs = {}
    problems: dict[str, list[str]] = {}  # for each problem, labels of the settings that have it
    for values in combinations:
        setting = tuple(zip(paths, values, strict=True))
        try:
            jobs[setting] = load((*overrides, *setting))
        except InvalidJobError as error:
            for problem in error.problems:
                is_axis = problem.override in paths
                text = problem.describe(override_prefix="--grid ") if is_axis else str(problem)
                problems.setdefault(text, []).append(f"[{describe(setting)}]")
    if not problems:
        return jobs

    total = len(combinations)
    lines = []
    for text, labels in problems.items():
        # A problem that all settings have does not depend on the grid.
        condition = "" if len(labels) == total else f" (with {first_names(labels, 3)})"
        lines.append(text + condition)
    raise SweepError(
        f"{count(len(problems), 'problem')} in {total - len(jobs)} of {count(total, 'setting')}",
        *lines,
    )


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
    """Return whether the field ``inner`` is the field ``outer`` or lies below it."""
    steps = parse_field(outer)
    try:
        return parse_field(inner)[: len(steps)] == steps
    except ValueError:  # reported when the job is loaded
        return False


def replace_spec(job: FederatedJob, **fields: object) -> FederatedJob:
    """Return a job with other values for fields of its spec. They are not validated."""
    return job.model_copy(update={"spec": job.spec.model_copy(update=fields)})
