"""Which fields of a job cannot change once it has started, and the CEL rules that enforce that."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic.alias_generators import to_camel

from fedcore.spec.compatibility import SECURE_CEL
from fedcore.spec.rules import root_rule
from fedcore.spec.sections.coordinator import CheckpointSpec
from fedcore.spec.sections.task import CHANGEABLE_TASK_FIELDS, TaskSpec

if TYPE_CHECKING:
    from collections.abc import Iterator


DEFINING_PARTS = (
    "seed",
    "task",
    "strategy",
    "workload",
    "aggregation",
    "transport",
    "simulation",
    "privacy",
)
"""Parts of the spec that define the result of a run. They cannot change while it runs or when it is
resumed."""
FIXED_EVALUATION = (
    "spec.workers.evaluators",
    "spec.evaluation.metric",
    "spec.evaluation.mode",
    "spec.evaluation.baselines",
)
"""Further fields that cannot change, because earlier evaluations or the workers' registrations
depend on them."""
_IMMUTABLE = (
    *(f"spec.{part}" for part in DEFINING_PARTS if part != "task"),
    *(
        f"spec.task.{to_camel(name)}"
        for name in TaskSpec.model_fields
        if name not in CHANGEABLE_TASK_FIELDS
    ),
    # The storage of a run is fixed. How many checkpoints it keeps changes like the `POD_FIELDS`.
    *(
        f"spec.coordinator.checkpoint.{to_camel(name)}"
        for name in CheckpointSpec.model_fields
        if name != "keep"
    ),
    "spec.workers.stateVolume",
    "spec.workers.stateClaimTemplate",
    "spec.workers.stateClaimName",
    "spec.security",
    *FIXED_EVALUATION,
)
POD_FIELDS = (
    "spec.profile",
    "spec.project",
    "spec.coordinator",
    "spec.workers.image",
    "spec.workers.resources",
    "spec.workers.env",
    "spec.workers.template",
)
"""They decide what the pods look like, and may hold the cause of a failure. They can change while a
job has no pods: when it is suspended, and between its end and its continuation."""
_ALWAYS_SET = {
    f"spec.{part}"
    for part in ("seed", "workload", "aggregation", "transport", "coordinator", "security")
}
"""They are required, or the API server fills in their defaults."""
_NOT_STARTED = "!has(oldSelf.?status.startTime)"
"""A job that has not started may still be corrected."""
_HAS_CONDITION = (
    "has(oldSelf.status.conditions)"
    " && oldSelf.status.conditions.exists(one, one.type == '{}' && one.status == '{}')"
)
_IS_STOPPED = "has(oldSelf.status.completionTime) || " + _HAS_CONDITION.format("Suspended", "True")
"""The condition, and not ``spec.suspend``: the operator must have seen the suspension, or it would
leave the old pods running."""
_NOT_ACCEPTED = _HAS_CONDITION.format("Accepted", "False")
"""Lifts the rules that allow a change in one direction only, so that an edit which the operator has
refused can be undone. The operator then compares the next edit with the spec that it accepted."""


def change_rules() -> Iterator[dict[str, str]]:
    """Yield the CEL rules with which the API server refuses changes to a job that has started."""
    for path in _IMMUTABLE:
        yield _once_started(
            path, f"({_unchanged(path)})", f"{path} is immutable once the job has started"
        )
    for path in POD_FIELDS:
        yield _once_started(
            path,
            f"{_IS_STOPPED} || ({_unchanged(path)})",
            f"{path} is immutable once the job has started, unless it is suspended or has ended",
        )

    # Each condition below says when a change is allowed, and its message says what is refused
    # otherwise. `oldSelf` is the job before the change, and `self` the job after it.
    same_replicas = "self.spec.workers.replicas == oldSelf.spec.workers.replicas"
    is_secure = SECURE_CEL.replace("self.", "self.spec.")
    yield _once_started(
        "spec",
        f"!has(self.spec.simulation) && !{is_secure}"
        f" || {same_replicas} && {_unchanged('spec.quorum.workersPerRound')}",
        "workers.replicas and workersPerRound are immutable "
        "once a job with secure aggregation or simulated clients has started",
    )
    yield _once_started(
        "spec.workers.replicas",
        f"self.spec.workers.evaluators == 0 || {same_replicas}",
        "workers.replicas is immutable once a job with evaluators has started",
    )
    yield _once_started(
        "spec.workers.replicas",
        f"!(has(self.spec.strategy) || has(self.spec.task.analysis)) || {same_replicas}",
        "workers.replicas is immutable once a job with a strategy has started",
    )
    yield _once_started(
        "spec.workers.sites",
        "has(self.spec.security.secureAggregation.mode)"
        " || (size(self.spec.workers.sites) > 0) == (size(oldSelf.spec.workers.sites) > 0)",
        "these sites would turn secure aggregation on or off in a job that has started",
    )
    yield _once_started(
        "spec.workers.data",
        f"{_IS_STOPPED} || {_NOT_ACCEPTED}"
        " || oldSelf.spec.workers.data.all(entry, entry in self.spec.workers.data)",
        "entries can only be added to spec.workers.data while the job runs; suspend it first",
    )
    yield _once_started(
        "spec.rounds",
        f"{_NOT_ACCEPTED} || !has(self.spec.rounds) || !has(oldSelf.spec.rounds)"
        " || self.spec.rounds >= oldSelf.spec.rounds",
        "rounds can only be increased once the job has started",
    )


def _once_started(path: str, condition: str, message: str) -> dict[str, str]:
    """Return a CEL rule that requires a condition of each change to a job that has started."""
    return root_rule(path, f"{_NOT_STARTED} || {condition}", message)


def _unchanged(path: str) -> str:
    """Return a CEL expression that is true if a field has kept its value, or is still unset."""
    is_equal = f"self.{path} == oldSelf.{path}"
    if path in _ALWAYS_SET:
        return is_equal
    return f"has(self.{path}) == has(oldSelf.{path}) && (!has(self.{path}) || {is_equal})"
