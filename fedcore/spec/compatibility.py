"""Which options a job uses, and which of them cannot be combined.

Each option declares what it needs and what it takes away. Two options conflict if one removes what
the other needs (`fedcore.protocol.conflicts`). The errors of ``fedcore validate``, the CEL rules of
the CRD and docs/reference/compatibility.md all follow from that.
"""

from __future__ import annotations

from functools import cache, reduce
from typing import TYPE_CHECKING, Any, get_args

from pydantic.alias_generators import to_snake

from fedcore.aggregation.algorithms import ALGORITHMS, option_of
from fedcore.protocol import conflicts
from fedcore.protocol.conflicts import SECURE_AGGREGATION, find_conflict, find_conflicts
from fedcore.spec.rules import rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from pydantic import BaseModel

    from fedcore.protocol.capabilities import Option

_MODE = f"self.{SECURE_AGGREGATION.path}"
SECURE_CEL = f"(has({_MODE}) ? {_MODE} == 'required' : size(self.workers.sites) > 0)"
"""Whether a spec has secure aggregation, which is the default in a job with sites."""

JOB_OPTIONS = (
    SECURE_AGGREGATION,
    conflicts.SIMULATION,
    *map(option_of, ALGORITHMS.values()),
    conflicts.OTHER_ALGORITHM,
    conflicts.SERVER_OPTIMIZER,
    conflicts.CLIP_NORM,
    conflicts.COMPRESSION,
    conflicts.MAX_NORM,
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
    conflicts.BALANCED,
    conflicts.SITES,
    conflicts.SCRIPT,
    conflicts.STEPS,
    conflicts.FEDPROX,
    conflicts.EQUAL_WEIGHTS,
    conflicts.SCAFFOLD,
)
REQUEST_OPTIONS = (conflicts.EACH_REPLY, conflicts.EXTRA_ARRAYS)


@cache
def _attributes(path: str) -> tuple[str, ...]:
    return tuple(map(to_snake, path.split(".")))


def _is_used(spec: BaseModel, option: Option) -> bool:
    *section_names, field = _attributes(option.path)
    section = reduce(getattr, section_names, spec)
    if section is None:
        return False
    value = getattr(section, field)
    if option.values:
        return value in option.values
    return value is not None and value != type(section).model_fields[field].default


def options_of(spec: BaseModel) -> list[Option]:
    """Return the options that a spec uses."""
    return [option for option in JOB_OPTIONS if _is_used(spec, option)]


def refused_requests(spec: BaseModel) -> dict[str, str]:
    """Return an error message for each kind of request that the job's strategy must not make.

    The keys are the names of these options. The spec must be valid.
    """
    used = options_of(spec)
    messages = {}
    for request in (conflicts.OTHER_REPLIES, conflicts.SCAFFOLD, *REQUEST_OPTIONS):
        conflict = find_conflict([*used, request])
        if conflict is not None:
            messages[str(request)] = conflict.message
    return messages


def conflict_rules(spec_model: type[BaseModel]) -> Iterator[dict[str, str]]:
    """Yield a CEL rule for each pair of options that cannot be combined."""
    for conflict in find_conflicts(JOB_OPTIONS):
        uses_option = _cel_is_used(spec_model, conflict.option)
        uses_other = _cel_is_used(spec_model, conflict.other)
        yield rule(f"!({uses_option} && {uses_other})", conflict.message)


def _cel_is_used(spec_model: type[BaseModel], option: Option) -> str:
    """Return a CEL expression that is true if a spec uses the option."""
    if option is SECURE_AGGREGATION:
        return SECURE_CEL

    # Walk along the option's path. CEL fails on a missing field, so require with `has` that each
    # optional section on the way exists, and the final field too.
    conditions = []
    path = "self"
    model: Any = spec_model
    for name in option.path.split("."):
        path = f"{path}.{name}"
        field = model.model_fields[to_snake(name)]
        is_last = path == f"self.{option.path}"
        if field.default is None or is_last:
            conditions.append(f"has({path})")
        # Descend into the model of this field. An optional section is annotated as `Section |
        # None`, so its model is the first alternative.
        alternatives = get_args(field.annotation)
        model = alternatives[0] if alternatives else field.annotation

    # `field` is now the final field. The option is used if that field has one of the values that
    # the option lists or, if it lists none, any value but the default.
    if option.values:
        conditions.append(f"{path} in {list(option.values)}")
    elif field.default == ():
        conditions.append(f"size({path}) > 0")
    elif field.default is not None:
        conditions.append(f"{path} != {_cel_literal(field.default)}")
    is_used = " && ".join(conditions)

    # A built-in analysis brings a strategy, which the API server does not see in the spec.
    if option.path in {"strategy", "strategy.methods"}:
        return f"(has(self.task.analysis) || {is_used})"
    return is_used


def _cel_literal(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return repr(list(value))
    return repr(value)
