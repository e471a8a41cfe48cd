"""Which options a job uses, and the table of those that cannot be combined.

Each option declares what it needs and what it takes away. Two options conflict if one removes what
the other needs (`fedcore.protocol.conflicts`). The errors of ``fedcore validate``, the CEL rules of
the CRD and docs/reference/compatibility.md all follow from that.
"""

from __future__ import annotations

from functools import cache, reduce
from typing import TYPE_CHECKING, Any, get_args

from pydantic.alias_generators import to_snake

from fedcore.aggregation.algorithms import ALGORITHMS
from fedcore.aggregation.codecs.registry import CODEC_OPTIONS
from fedcore.protocol import conflicts
from fedcore.protocol.conflicts import SECURE_AGGREGATION, find_conflict, find_conflicts

if TYPE_CHECKING:
    from collections.abc import Iterable

    from pydantic import BaseModel

    from fedcore.protocol.capabilities import Option
    from fedcore.protocol.conflicts import Conflict

_MODE = f"self.{SECURE_AGGREGATION.path}"
SECURE_CEL = f"(has({_MODE}) ? {_MODE} == 'required' : size(self.workers.sites) > 0)"
"""Whether a spec has secure aggregation, which is the default in a job with sites."""

JOB_OPTIONS = (
    SECURE_AGGREGATION,
    conflicts.SIMULATION,
    *(algorithm.option for algorithm in ALGORITHMS.values()),
    conflicts.OTHER_ALGORITHM,
    conflicts.SERVER_OPTIMIZER,
    *CODEC_OPTIONS,
    conflicts.CLIP_NORM,
    conflicts.DOWNLOAD_COMPRESSION,
    conflicts.MAX_NORM,
    conflicts.COMPARE_UPDATES,
    conflicts.CLIENT_PRIVACY,
    conflicts.RECORD_PRIVACY,
    conflicts.NOISY_METRICS,
    conflicts.REVEAL_METRICS,
    conflicts.STRATEGY,
    conflicts.OTHER_METHODS,
    conflicts.OTHER_REPLIES,
    conflicts.PRIVACY,
    conflicts.BASELINES,
    conflicts.FINAL_EVALUATION_ONLY,
    conflicts.TARGET,
    conflicts.PATIENCE,
    conflicts.WORKERS_PER_ROUND,
    conflicts.SITES,
    conflicts.SCRIPT,
)
_REQUEST_OPTIONS = (conflicts.EACH_REPLY, conflicts.EXTRA_ARRAYS)


@cache
def _attributes(path: str) -> tuple[str, ...]:
    return tuple(map(to_snake, path.split(".")))


def value_of(spec: BaseModel, option: Option) -> Any:
    """Return the value of an option's field in a spec; None if the spec does not use the option."""
    *parents, name = _attributes(option.path)
    part = reduce(getattr, parents, spec)
    if part is None:
        return None
    value = getattr(part, name)
    used = (
        value in option.values if option.values else value != type(part).model_fields[name].default
    )
    return value if used else None


def options_of(spec: BaseModel) -> list[Option]:
    """Return the options that a spec uses."""
    return [option for option in JOB_OPTIONS if value_of(spec, option) is not None]


def refused_requests(spec: BaseModel) -> dict[str, str]:
    """Return an error message for each kind of request that the strategy of a valid spec must not
    make, by the name of its option.
    """
    used = options_of(spec)
    found = {
        str(option): find_conflict([*used, option])
        for option in (conflicts.OTHER_REPLIES, *_REQUEST_OPTIONS)
    }
    return {name: conflict.message for name, conflict in found.items() if conflict is not None}


def conflict_rules(model: type[BaseModel]) -> list[dict[str, str]]:
    """Return the CEL rules with which the API server refuses the same pairs. ``model`` is the class
    of the spec.
    """
    return [
        {
            "rule": f"!({_cel(model, one.option)} && {_cel(model, one.other)})",
            "message": one.message,
        }
        for one in find_conflicts(JOB_OPTIONS)
    ]


def _cel(model: type[BaseModel], option: Option) -> str:
    """Return an expression that is true if a spec uses the option."""
    if option is SECURE_AGGREGATION:
        return SECURE_CEL
    field, tests = "self", []
    part: Any = model
    for name in option.path.split("."):
        field, info = f"{field}.{name}", part.model_fields[to_snake(name)]
        tests += [f"has({field})"] if info.default is None or field == f"self.{option.path}" else []
        # The model itself if it is optional.
        part = next(iter(get_args(info.annotation)), info.annotation)
    if option.values:
        tests.append(f"{field} in {list(option.values)}")
    elif info.default == ():
        tests.append(f"size({field}) > 0")
    elif info.default is not None:
        tests.append(f"{field} != {_literal(info.default)}")
    is_used = " && ".join(tests)
    return (
        f"(has(self.task.analysis) || {is_used})"
        if option.path in {"strategy", "strategy.methods"}
        else is_used
    )


def _literal(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return repr(list(value) if isinstance(value, tuple) else value)


def reference_page() -> str:
    """Return docs/reference/compatibility.md."""

    def involving(options: tuple[Option, ...]) -> list[str]:
        return _table(
            one
            for one in find_conflicts([*JOB_OPTIONS, *options])
            if one.option in options or one.other in options
        )

    lines = [
        "# Combining options",
        "",
        (
            'An option either takes effect or is refused. "Currently needs" marks a combination '
            "that is possible in principle but not"
        ),
        "implemented. `make crd` generates this page.",
        "",
        "## Fields of a job",
        "",
        (
            "`fedcore validate`, `fedcore run` and `kubectl apply` refuse these pairs. A strategy "
            "does more than train if it has `methods`"
        ),
        (
            "other than `train`, or if it asks for anything but the mean of the trained models. "
            "The latter fails the job"
        ),
        "[when the request is made](../guides/strategies.md).",
        "",
        *_table(find_conflicts(JOB_OPTIONS)),
        "",
        "## Requests of a strategy",
        "",
        (
            "`fedcore validate` checks `needs_each_reply`. Otherwise, the job fails before any "
            "worker gets the request."
        ),
        "",
        *involving(_REQUEST_OPTIONS),
        "",
        "## Settings of a worker",
        "",
        (
            "A worker refuses to take part in this case. It also checks the other tables against "
            "what the coordinator tells it, and"
        ),
        "against its own `clipNorm`.",
        "",
        *involving((conflicts.SITE_POLICY,)),
        "",
        "## Flower apps",
        "",
        (
            "These are refused when the job is derived from [the app](../guides/flower.md), as "
            "are the fields that the app sets itself."
        ),
        "",
        *involving((conflicts.FLOWER_APP,)),
    ]
    return "\n".join([*lines, ""])


def _table(rows: Iterable[Conflict]) -> list[str]:
    return [
        "| option | cannot be used with | reason |",
        "|---|---|---|",
        *(f"| {one.option} | {one.other} | {one.reason} |" for one in rows),
    ]
