"""Derive a job from a Flower app."""

from __future__ import annotations

import math
import re
import sys
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.inspection import inspect_server_app
from fedcore.integrations.flower.project import (
    DEFAULT_WEIGHT_KEYS,
    EVALUATING_NODES,
    INITIAL_ARRAYS,
    WEIGHT_KEY,
    FlowerProject,
)
from fedcore.integrations.flower.versions import check_flwr_version
from fedcore.protocol.conflicts import (
    EACH_REPLY,
    FLOWER_APP,
    SECURE_AGGREGATION,
    SIMULATION,
    find_conflicts,
)
from fedcore.protocol.messages import MAX_SAMPLES
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.compatibility import JOB_OPTIONS
from fedcore.spec.field_schema import show_field
from fedcore.spec.loading import Draft, InvalidJobError, Problem, apply
from fedcore.tasks.errors import InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.integrations.flower.settings import ServerSettings

_PARAMETER = re.compile(r'spec\.task\.parameters(?:\.(?P<plain>.+)|\["(?P<quoted>.+)"\])')
_SUPERNODES = "options.num-supernodes"
_WEEK = 604_800
_SAMPLES = "the app's strategy samples the nodes"
_DECIDED_BY_THE_APP = {
    "rounds": (
        "the app sets its rounds; override its run config, for example with --set "
        "spec.task.parameters.num-server-rounds=5"
    ),
    "workload": "a ClientApp decides how much it trains",
    "task.entrypoint": "the app's pyproject.toml names its code",
    "task.script": "the app's pyproject.toml names its code",
    "task.initialWeights": "the ServerApp provides the initial arrays",
    "strategy.entrypoint": "the ServerApp has the strategy",
    "strategy.parameters": "the ServerApp has the strategy",
    "strategy.methods": "the ServerApp has the strategy",
    "quorum.workersPerRound": _SAMPLES,
    "simulation.batched": (
        "a ClientApp has its own training loop, and only a TorchTask can train in batches"
    ),
    "simulation": f"{_SAMPLES}; use --simulate and --workers",
    "workers.evaluators": "the app's strategy selects the nodes that evaluate",
    "evaluation.everyRounds": "the app's strategy decides when to evaluate",
}
_RULED_OUT = {
    one.option.path: one.reason
    for one in find_conflicts([FLOWER_APP, *JOB_OPTIONS])
    if one.other is FLOWER_APP
}


def read_flower_app(
    path: Path, overrides: Sequence[tuple[str, str]] = (), *, simulated: bool = False
) -> Draft:
    """Return the job for the ``pyproject.toml`` of a Flower app, and print what its user has to
    know.

    The ServerApp runs until it starts its strategy. ``overrides`` are those of
    `fedcore.spec.loading.read_job`; the task's parameters override the run config.

    Raises
    ------
    InvalidJobError
        The app is invalid or not supported.
    """
    try:
        check_flwr_version()
        project = FlowerProject.read(path.resolve().parent)
        name = (
            re.sub(r"[^a-z0-9]+", "-", project.name.lower()).lstrip("0123456789-")[:40].rstrip("-")
            or "flower"
        )
        draft = Draft(
            str(path),
            {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}, "spec": {}},
        )
        apply(draft, [(_quote_parameter(field), text) for field, text in overrides])
        _complete(draft, project, simulated=simulated)
    except (FlowerAppError, InvalidParameterError) as error:
        raise InvalidJobError([Problem(str(path), None, "", str(error))]) from None
    return draft


def _quote_parameter(field: str) -> str:
    """Let the name of a parameter have dots, as those of a run config do."""
    match = _PARAMETER.fullmatch(field)
    return (
        field
        if match is None
        else show_field(("spec", "task", "parameters", match["plain"] or match["quoted"]))
    )


def _complete(draft: Draft, project: FlowerProject, *, simulated: bool) -> None:
    """Add what follows from the app to a draft that has only the user's overrides."""
    spec = draft.data["spec"]
    for field, reason in (_DECIDED_BY_THE_APP | _RULED_OUT).items():
        if _get(spec, field) is not None:
            draft.add(("spec", *field.split(".")), f"cannot be set for a Flower app: {reason}")
    if draft.problems:
        raise InvalidJobError(draft.problems)
    given = _get(spec, "task.parameters") or {}
    parameters = (
        {name: str(text) for name, text in given.items()} if isinstance(given, dict) else {}
    )
    nodes = _get(spec, "workers.replicas")
    nodes = project.federation.get(_SUPERNODES) if nodes is None else nodes
    if nodes is not None and not (type(nodes) is int and 1 <= nodes <= 100_000):
        raise FlowerAppError(
            f"the number of nodes must be a whole number from 1 to 100000, not {nodes}"
        )
    settings = inspect_server_app(project, project.run_config(parameters), nodes or 2)
    notes = (
        []
        if nodes
        else [
            "the app does not say how many nodes it has, so it gets "
            f"{max(settings.min_nodes, 2)}; set --workers"
        ]
    )
    nodes = nodes or max(settings.min_nodes, 2)
    if problem := next(_find_conflicts(spec, settings, nodes, simulated=simulated), None):
        raise FlowerAppError(problem)
    for field, value in _derive_fields(settings, nodes).items():
        _set_default(spec, field.split(":"), value)
    if unused := sorted(project.federation.keys() - {_SUPERNODES}):
        notes.append(
            "these settings of the app's federation are for Flower's runtime, and do not apply: "
            f"{', '.join(unused)}"
        )
    if settings.needs_each_reply:
        notes.append(
            f"{settings.needs_each_reply}, so the ServerApp sees each update, and the run cannot "
            "resume after a restart"
        )
    if settings.own_functions and (simulated or _is_secure(spec)):
        notes.append(settings.hidden_replies_note)
    if spec["rounds"] > settings.rounds:
        notes.append(
            "evaluation by the nodes is a round of its own, so the app's "
            f"{count(settings.rounds, 'round takes', 'rounds take')} up to {spec['rounds']}"
        )
    for note in notes:
        print(f"note: {note}", file=sys.stderr)


def _derive_fields(settings: ServerSettings, nodes: int) -> dict[str, Any]:
    """Return values by their paths in the spec, whose parts are separated by colons."""
    is_stock = not settings.needs_each_reply
    train, evaluate = settings.sample_sizes(nodes) if is_stock else (nodes, nodes)
    fields = {
        "task:entrypoint": "fedcore.integrations.flower.task:client_app",
        f"task:parameters:{EVALUATING_NODES}": str(evaluate) if 0 < evaluate < nodes else None,
        f"task:parameters:{INITIAL_ARRAYS}": "node" if settings.node_initializes else None,
        f"task:parameters:{WEIGHT_KEY}": None
        if settings.weight_key in DEFAULT_WEIGHT_KEYS
        else settings.weight_key,
        "task:disclosure": "aggregate" if is_stock else "detailed",
        "strategy:entrypoint": (
            f"fedcore.integrations.flower.strategy:{'StockFedAvg' if is_stock else 'AnyStrategy'}"
        ),
        "strategy:parameters:settings": settings.summarize(nodes, needs_each_reply=not is_stock),
        "strategy:methods": ["train", "evaluate"] if evaluate else ["train"],
        "strategy:timeoutSeconds": _WEEK,  # Flower does not limit the time of a ServerApp
        "rounds": settings.rounds * (2 if evaluate else 1),
        "workers:replicas": nodes,
        # The app weights the updates itself, so no count is out of proportion.
        "workers:maxSamples": None if is_stock else MAX_SAMPLES,
        "workload:policy": "fixed",
        "quorum:percent": 100,
        "quorum:workersPerRound": train if train < nodes else None,
        "quorum:roundTimeoutSeconds": math.ceil(min(settings.timeout_seconds or _WEEK, _WEEK)),
    }
    return {field: value for field, value in fields.items() if value is not None}


def _find_conflicts(
    spec: Mapping[str, Any], settings: ServerSettings, nodes: int, *, simulated: bool
) -> Iterator[str]:
    """Yield the reasons why the app cannot run with these options."""
    train, evaluate = settings.sample_sizes(nodes)
    is_secure = _is_secure(spec)
    has_quorum = (
        _get(spec, "quorum.percent") not in (None, 100)
        or _get(spec, "quorum.minWorkers") is not None
    )
    if settings.rounds < 1:
        yield f"the app has {settings.rounds} rounds; it needs at least 1"
    if nodes < (needed := max(settings.min_nodes, train, evaluate)):
        yield (
            f"the app's strategy needs {count(needed, 'node')}, but the job has {nodes}; set "
            f"--workers {needed}"
        )
    if why := settings.needs_each_reply:
        options = [
            EACH_REPLY,
            *([SECURE_AGGREGATION] if is_secure else []),
            *([SIMULATION] if simulated else []),
        ]
        yield from (
            f"{why}, and {conflict.message}"
            for conflict in find_conflicts(options)
            if conflict.option is EACH_REPLY
        )
        if _get(spec, "workers.maxSamples") not in (None, MAX_SAMPLES):
            yield (
                f"{why}, so the app weights the updates itself, and spec.workers.maxSamples would "
                "not limit that; remove it"
            )
        if _get(spec, "task.disclosure") == "aggregate":
            yield (
                f"{why}, so it sees each reply, and its disclosure level is detailed; remove "
                "task.disclosure"
            )
        if has_quorum:
            yield (
                f"{why}, so every node that it selects must reply; remove quorum.percent and "
                "quorum.minWorkers"
            )
        return
    if not train:
        yield f"the app's FedAvg samples none of the {nodes} nodes for training"
    if has_quorum and not settings.accepts_failures:
        yield (
            "the app's FedAvg has accept_failures=False, so every node must reply; remove "
            "quorum.percent and quorum.minWorkers"
        )
    if is_secure and evaluate not in {0, train}:
        yield (
            f"with secure aggregation, all rounds need the same number of nodes, but {train} "
            f"train and {evaluate} evaluate; set fraction_evaluate to 0, or to the fraction that "
            "trains"
        )


def _is_secure(spec: Mapping[str, Any]) -> bool:
    return bool(_get(spec, "security.secureAggregation.mode") == "required")


def _get(spec: Any, field: str) -> Any:
    for name in field.split("."):
        spec = spec.get(name) if isinstance(spec, dict) else None
    return spec


def _set_default(spec: Any, path: Sequence[str], value: Any) -> None:
    if isinstance(spec, dict):  # otherwise an override has the wrong type, which validation reports
        below = spec.setdefault(path[0], {} if path[1:] else value)
        if path[1:]:
            _set_default(below, path[1:], value)
