"""Assemble the parts of a worker for the job that it has joined, or refuse the job."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore.aggregation.codecs.registry import COMPRESSING
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.lifecycle import Client, Pipeline
from fedcore.client.protection import Protection
from fedcore.client.state_dir import open_state_dir
from fedcore.privacy.secure_aggregation.client import SecureAggregationClient, demand_masks
from fedcore.privacy.task_runner import runner_class
from fedcore.protocol import conflicts
from fedcore.simulation.baselines.trainer import BaselineTrainer
from fedcore.simulation.runner import SimulatedClients
from fedcore.tasks.project_lookup import is_script
from fedcore.worker.contract import keep_contract

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from threading import Event

    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.options import WorkerOptions
    from fedcore.federation.site.gate.gate import Gate
    from fedcore.protocol.capabilities import Option
    from fedcore.protocol.messages import TaskOrder, UpdateReport, Welcome
    from fedcore.tasks.task import Context, Task


def options_in_effect(welcome: Welcome, options: WorkerOptions) -> list[Option]:
    """Return the options that apply to a worker: those of the job, as far as the welcome shows
    them, and the worker's own.
    """
    has_other_methods = welcome.methods not in (None, ["train"])
    clips = welcome.clip_norm is not None or (
        options.clip_norm is not None and welcome.evaluator is None
    )
    limits = welcome.encoding or welcome.client_sums
    in_effect = {
        conflicts.SECURE_AGGREGATION: welcome.masking is not None,
        conflicts.SIMULATION: welcome.client_sums is not None,
        conflicts.DOWNLOAD_COMPRESSION: welcome.steps,
        conflicts.CLIP_NORM: clips,
        conflicts.MAX_NORM: limits is not None and limits.max_norm is not None,
        conflicts.PRIVACY: welcome.privacy is not None,
        conflicts.RECORD_PRIVACY: welcome.privacy is not None,
        conflicts.STRATEGY: welcome.methods is not None,
        conflicts.OTHER_METHODS: has_other_methods,
        conflicts.OTHER_REPLIES: has_other_methods,
        conflicts.BASELINES: welcome.baselines,
        conflicts.SITES: options.site,
        conflicts.SCRIPT: is_script(options.entrypoint),
        conflicts.SITE_POLICY: options.policy or options.privacy_ledger,
        **{codec.option: name == welcome.compression for name, codec in COMPRESSING.items()},
    }
    return [option for option, applies in in_effect.items() if applies]


def refuse_conflicts(options: Sequence[Option]) -> None:
    """Raise `WorkerExitError` if two of these options cannot be combined."""
    if (conflict := conflicts.find_conflict(options)) is not None:
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, conflict.refusal))


def check_welcome(welcome: Welcome, options: WorkerOptions) -> None:
    """Refuse a welcome that is malformed, names an unknown feature, or lacks the secure aggregation
    that this worker insists on.

    Raises
    ------
    WorkerExitError
        The worker cannot take part.
    """
    if options.secure_aggregation:
        demand_masks(welcome)
    is_evaluator = welcome.evaluator is not None
    training_terms = welcome.client_sums or welcome.masking or welcome.privacy or welcome.baselines
    has_unknown_codec = welcome.compression is not None and welcome.compression not in COMPRESSING
    problems = {
        "the job must have both secure aggregation and its encoding, or neither": (
            welcome.masking is None
        )
        != (welcome.encoding is None),
        "the job wants this worker only to evaluate, and also sets terms for its training": is_evaluator  # noqa: E501
        and training_terms,
        f"the job uses {welcome.compression}, which this version of FedCore does not have; "
        "upgrade the worker": has_unknown_codec,
    }
    for message, found in problems.items():
        if found:
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))


def assemble(
    create_task: Callable[[Context], Task],
    welcome: Welcome,
    options: WorkerOptions,
    gate: Gate,
    stopping: Event,
) -> tuple[Client | SimulatedClients, Protection, BaselineTrainer | None]:
    """Return the worker's client or simulated clients, the protocol that protects their updates,
    and the baseline trainer, if any.
    """
    pipeline = Pipeline.of_job(welcome, options.clip_norm, gate.weight)
    if welcome.client_sums is not None:
        clients = SimulatedClients(create_task, welcome, options, pipeline, welcome.client_sums)
        return (
            clients,
            Protection(),
            BaselineTrainer(create_task, welcome, options, clients.evaluate_each)
            if welcome.baselines
            else None,
        )
    state_dir = open_state_dir(options, stopping)
    if options.state_dir is not None:
        keep_contract(state_dir, welcome, has_demands=options.has_demands)
    protection = (
        Protection()
        if welcome.masking is None
        else SecureAggregationClient(options, welcome, state_dir, gate.code_sha256)
    )
    gate.open(protection)
    pipeline = replace(pipeline, codec=protection.codec or pipeline.codec)
    client = Client(
        runner_class(welcome)(create_task, welcome, options, state_dir, gate.rounded),
        pipeline,
        state_dir,
    )

    def evaluate(order: TaskOrder, file: WeightsFile) -> dict[int, UpdateReport]:
        return {welcome.index: client.evaluate(order, file.copy())}

    return (
        client,
        protection,
        BaselineTrainer(create_task, welcome, options, evaluate, state_dir)
        if welcome.baselines
        else None,
    )
