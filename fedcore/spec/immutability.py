"""Which fields of a job cannot change once it has started, and the CEL rules that enforce that."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic.alias_generators import to_camel

from fedcore.spec.compatibility import SECURE_CEL
from fedcore.spec.rules import root_rule
from fedcore.spec.sections.task import TaskSpec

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
    *(f"spec.task.{to_camel(name)}" for name in TaskSpec.model_fields if name != "stall_seconds"),
    "spec.coordinator.checkpoint",
    "spec.workers.stateClaimTemplate",
    "spec.workers.stateClaimName",
    "spec.security",
    *FIXED_EVALUATION,
)
_FIXED_WHILE_RUNNING = (
    "spec.profile",
    "spec.project",
    "spec.coordinator",
    "spec.workers.image",
    "spec.workers.template",
)
"""They may change between the end of a job and its continuation, because they may hold the cause of
a failure."""
_ALWAYS_SET = {
    f"spec.{part}"
    for part in ("seed", "workload", "aggregation", "transport", "coordinator", "security")
}
"""They are required, or the API server fills in their defaults."""
_NOT_STARTED = "!has(oldSelf.?status.startTime)"
"""A job that has not started may still be corrected."""
_HAS_ENDED = "has(oldSelf.status.completionTime)"
_NOT_ACCEPTED = (
    "has(oldSelf.status.conditions)"
    " && oldSelf.status.conditions.exists(one, one.type == 'Accepted' && one.status == 'False')"
)
"""An entry that made a running job invalid may be removed again."""


def change_rules() -> Iterator[dict[str, str]]:
    """Yield the CEL rules with which the API server refuses changes to a job that has started."""
    for path in _IMMUTABLE:
        yield _once_started(
            path, f"({_unchanged(path)})", f"{path} is immutable once the job has started"
        )
    for path in _FIXED_WHILE_RUNNING:
        yield _once_started(
            path,
            f"{_HAS_ENDED} || ({_unchanged(path)})",
            f"{path} is immutable once the job has started, until it ends",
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
        f"({_NOT_ACCEPTED})"
        " || oldSelf.spec.workers.data.all(entry, entry in self.spec.workers.data)",
        "entries can only be added to spec.workers.data once the job has started, "
        "unless the job is not accepted",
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
