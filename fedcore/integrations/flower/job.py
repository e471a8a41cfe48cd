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
    find_conflicts,
)
from fedcore.protocol.messages import MAX_SAMPLES
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.compatibility import JOB_OPTIONS
from fedcore.spec.field_schema import show_field
from fedcore.spec.loading import Draft, InvalidJobError, Problem, apply
from fedcore.tasks.errors import InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.integrations.flower.settings import ServerSettings

_PARAMETER = re.compile(r'spec\.task\.parameters(?:\.(?P<plain>.+)|\["(?P<quoted>.+)"\])')
_SUPERNODES = "options.num-supernodes"
_WEEK_SECONDS = 604_800
_MAX_NAME_CHARS = 40
_MAX_NODES = 100_000
_DEFAULT_NODES = 2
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
    "simulation": f"{_SAMPLES}; use --simulate and --workers",
    "workers.evaluators": "the app's strategy selects the nodes that evaluate",
    "evaluation.everyRounds": "the app's strategy decides when to evaluate",
}
_RULED_OUT = {
    conflict.option.path: conflict.reason
    for conflict in find_conflicts([FLOWER_APP, *JOB_OPTIONS])
    if conflict.other is FLOWER_APP
}


def read_flower_app(
    path: Path, overrides: Sequence[tuple[str, str]] = (), *, simulated: bool = False
) -> Draft:
    """Return the job for the ``pyproject.toml`` of a Flower app, and print notes for its user.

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
        metadata = {"name": _job_name(project.name)}
        data = {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": {}}
        draft = Draft(str(path), data)
        apply(draft, [(_quote_parameter(field), text) for field, text in overrides])
        _complete(draft, project, simulated=simulated)
    except (FlowerAppError, InvalidParameterError) as error:
        raise InvalidJobError([Problem(str(path), None, "", str(error))]) from None
    return draft


def _job_name(project_name: str) -> str:
    """Turn the name of a project into one that Kubernetes allows."""
    name = re.sub(r"[^a-z0-9]+", "-", project_name.lower())
    name = name.lstrip("0123456789-")  # it must begin with a letter
    return name[:_MAX_NAME_CHARS].rstrip("-") or "flower"


def _quote_parameter(field: str) -> str:
    """Let the name of a parameter have dots, as those of a run config do."""
    match = _PARAMETER.fullmatch(field)
    if match is None:
        return field
    name = match["plain"] or match["quoted"]
    return show_field(("spec", "task", "parameters", name))


def _complete(draft: Draft, project: FlowerProject, *, simulated: bool) -> None:
    """Add what follows from the app to a draft that has only the user's overrides."""
    spec = draft.data["spec"]
    _check_overrides(draft)
    requested_nodes = _requested_nodes(spec, project)
    run_config = project.run_config(_task_parameters(spec))
    # Run the ServerApp until it starts its strategy, to learn the strategy's settings.
    settings = inspect_server_app(project, run_config, requested_nodes or _DEFAULT_NODES)
    nodes = requested_nodes or max(settings.min_nodes, _DEFAULT_NODES)

    _check_rounds_and_nodes(settings, nodes)
    if settings.known_faults:
        raise FlowerAppError(". ".join(settings.known_faults))
    # FedCore's own mean can replace Flower's unmodified (stock) FedAvg. Any other strategy needs
    # each node's reply, which rules out more options.
    if settings.is_stock:
        _check_options_for_stock_fedavg(spec, settings, nodes)
    else:
        _check_options_for_each_reply(spec, settings.each_reply_reason)
    for field, value in _derive_fields(settings, nodes).items():
        _set_default(spec, field.split(":"), value)

    if requested_nodes is None:
        _note(f"the app does not say how many nodes it has, so it gets {nodes}; set --workers")
    _print_notes(spec, project, settings, simulated=simulated)


def _check_overrides(draft: Draft) -> None:
    """Raise `InvalidJobError` if the user has set fields that a Flower app cannot have."""
    for field, reason in (_DECIDED_BY_THE_APP | _RULED_OUT).items():
        if _get(draft.data["spec"], field) is not None:
            draft.add(("spec", *field.split(".")), f"cannot be set for a Flower app: {reason}")
    if draft.problems:
        raise InvalidJobError(draft.problems)


def _task_parameters(spec: Mapping[str, Any]) -> dict[str, str]:
    parameters = _get(spec, "task.parameters")
    if not isinstance(parameters, dict):  # validation reports a wrong type
        return {}
    return {name: str(value) for name, value in parameters.items()}


def _requested_nodes(spec: Mapping[str, Any], project: FlowerProject) -> int | None:
    """Return the number of nodes that the user or else the app asks for, if any."""
    nodes = _get(spec, "workers.replicas")
    if nodes is None:
        nodes = project.federation.get(_SUPERNODES)
    if nodes is None:
        return None
    if type(nodes) is not int or not 1 <= nodes <= _MAX_NODES:
        raise FlowerAppError(
            f"the number of nodes must be a whole number from 1 to {_MAX_NODES}, not {nodes}"
        )
    return nodes


def _check_rounds_and_nodes(settings: ServerSettings, nodes: int) -> None:
    if settings.rounds < 1:
        raise FlowerAppError(f"the app has {settings.rounds} rounds; it needs at least 1")
    needed = max(settings.min_nodes, *settings.sample_sizes(nodes))
    if nodes < needed:
        raise FlowerAppError(
            f"the app's strategy needs {count(needed, 'node')}, but the job has {nodes}; set "
            f"--workers {needed}"
        )


def _check_options_for_stock_fedavg(
    spec: Mapping[str, Any], settings: ServerSettings, nodes: int
) -> None:
    """Raise `FlowerAppError` if the job's options contradict the settings of the app's FedAvg."""
    train, evaluate = settings.sample_sizes(nodes)
    if not train:
        raise FlowerAppError(f"the app's FedAvg samples none of the {nodes} nodes for training")
    if _has_quorum(spec) and not settings.accepts_failures:
        raise FlowerAppError(
            "the app's FedAvg has accept_failures=False, so every node must reply; remove "
            "quorum.percent and quorum.minWorkers"
        )
    # ``train`` and ``evaluate`` are numbers of nodes; 0 means that the app does not evaluate.
    if _is_secure(spec) and evaluate not in {0, train}:
        raise FlowerAppError(
            f"with secure aggregation, all rounds need the same number of nodes, but {train} "
            f"train and {evaluate} evaluate; set fraction_evaluate to 0, or to the fraction that "
            "trains"
        )


def _check_options_for_each_reply(spec: Mapping[str, Any], why: str) -> None:
    """Raise `FlowerAppError` if the options do not suit a strategy that needs each reply.

    ``why`` says why it needs them.
    """
    options = [EACH_REPLY]
    if _is_secure(spec):
        options.append(SECURE_AGGREGATION)
    for conflict in find_conflicts(options):
        if conflict.option is EACH_REPLY:
            raise FlowerAppError(f"{why}, and {conflict.message}")
    if _get(spec, "workers.maxSamples") not in (None, MAX_SAMPLES):
        raise FlowerAppError(
            f"{why}, so the app weights the updates itself, and spec.workers.maxSamples would "
            "not limit that; remove it"
        )
    if _get(spec, "task.disclosure") == "aggregate":
        raise FlowerAppError(
            f"{why}, so it sees each reply, and its disclosure level is detailed; remove "
            "task.disclosure"
        )
    if _has_quorum(spec):
        raise FlowerAppError(
            f"{why}, so every node that it selects must reply; remove quorum.percent and "
            "quorum.minWorkers"
        )


def _derive_fields(settings: ServerSettings, nodes: int) -> dict[str, Any]:
    """Return the job's values by their paths in the spec.

    Colons separate the parts of a path, because the names of parameters have dots.
    """
    is_stock = settings.is_stock
    # A strategy other than stock FedAvg selects the nodes itself, and may ask all of them.
    train_size, evaluate_size = settings.sample_sizes(nodes) if is_stock else (nodes, nodes)
    strategy_class = "StockFedAvg" if is_stock else "AnyStrategy"
    rounds_per_app_round = 2 if evaluate_size else 1  # an evaluation is a round of its own
    round_timeout = min(settings.timeout_seconds or _WEEK_SECONDS, _WEEK_SECONDS)
    fields = {
        "task:entrypoint": "fedcore.integrations.flower.task:client_app",
        "task:disclosure": "aggregate" if is_stock else "detailed",
        "strategy:entrypoint": f"fedcore.integrations.flower.strategy:{strategy_class}",
        "strategy:parameters:settings": settings.summarize(nodes, needs_each_reply=not is_stock),
        "strategy:methods": ["train", "evaluate"] if evaluate_size else ["train"],
        "strategy:timeoutSeconds": _WEEK_SECONDS,  # Flower does not limit the time of a ServerApp
        "rounds": settings.rounds * rounds_per_app_round,
        "workers:replicas": nodes,
        "workload:policy": "fixed",
        "quorum:percent": 100,
        "quorum:roundTimeoutSeconds": math.ceil(round_timeout),
    }
    # These task parameters tell the nodes what the strategy expects of them: how many evaluate,
    # whether a node provides the initial arrays, and which metric weights a reply.
    if 0 < evaluate_size < nodes:
        fields[f"task:parameters:{EVALUATING_NODES}"] = str(evaluate_size)
    if settings.node_initializes:
        fields[f"task:parameters:{INITIAL_ARRAYS}"] = "node"
    if settings.weight_key is not None and settings.weight_key not in DEFAULT_WEIGHT_KEYS:
        fields[f"task:parameters:{WEIGHT_KEY}"] = settings.weight_key
    if not is_stock:
        # The app weights the updates itself, so no count is out of proportion.
        fields["workers:maxSamples"] = MAX_SAMPLES
    if train_size < nodes:
        fields["quorum:workersPerRound"] = train_size
    return fields


def _print_notes(
    spec: Mapping[str, Any], project: FlowerProject, settings: ServerSettings, *, simulated: bool
) -> None:
    """Tell the user where the finished job differs from a run with Flower."""
    if unused := sorted(project.federation.keys() - {_SUPERNODES}):
        _note(
            "these settings of the app's federation are for Flower's runtime, and do not apply: "
            f"{', '.join(unused)}"
        )
    if not settings.is_stock:
        _note(
            f"{settings.each_reply_reason}, so the ServerApp sees each update, and the run cannot "
            "resume after a restart"
        )
    elif settings.has_should_stop:
        _note("the app has should_stop, so the run cannot resume after a restart")
    sums_replies = simulated and not settings.each_reply_reason
    if settings.metrics_functions and (sums_replies or _is_secure(spec)):
        _note(settings.hidden_replies_note)
    has_more_rounds_than_app = spec["rounds"] > settings.rounds
    if has_more_rounds_than_app:
        _note(
            "evaluation by the nodes is a round of its own, so the app's "
            f"{count(settings.rounds, 'round takes', 'rounds take')} up to {spec['rounds']}"
        )


def _note(text: str) -> None:
    print(f"note: {text}", file=sys.stderr)


def _is_secure(spec: Mapping[str, Any]) -> bool:
    return bool(_get(spec, "security.secureAggregation.mode") == "required")


def _has_quorum(spec: Mapping[str, Any]) -> bool:
    """Return whether the user lets a round close without some of its nodes."""
    has_percent = _get(spec, "quorum.percent") not in (None, 100)
    return has_percent or _get(spec, "quorum.minWorkers") is not None


def _get(spec: Any, field: str) -> Any:
    """Return the value at a dotted path in an unvalidated spec, or None."""
    for name in field.split("."):
        spec = spec.get(name) if isinstance(spec, dict) else None
    return spec


def _set_default(spec: Any, path: Sequence[str], value: Any) -> None:
    """Set a field of an unvalidated spec, unless the user has set it."""
    *parents, field = path
    section = spec
    for name in parents:
        if isinstance(section, dict):
            section = section.setdefault(name, {})
    # Otherwise an override has the wrong type, which validation reports.
    if isinstance(section, dict):
        section.setdefault(field, value)
