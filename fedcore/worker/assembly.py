"""Assemble the parts of a worker for the job that it has joined, or refuse the job."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from fedcore.baselines.trainer import BaselineTrainer
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.lifecycle import Client, Pipeline, Trainer
from fedcore.client.protection import Protection
from fedcore.client.state_dir import open_state_dir
from fedcore.codecs.registry import COMPRESSING
from fedcore.privacy.task_runner import runner_class
from fedcore.secure_aggregation.client import SecureAggregationClient, demand_masks
from fedcore.simulation.runner import SimulatedClients
from fedcore.transforms.registry import TRANSFORMS
from fedcore.worker.contract import keep_contract

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path
    from threading import Event

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import TaskOrder, UpdateReport, Welcome
    from fedcore.tasks.task import Context, Task
    from fedcore.tensors.weights_file import WeightsFile
    from fedcore.worker.heartbeat import HeartbeatThread


class Devices(Trainer, Protocol):
    """The trainer of a relay."""

    def start(self, welcome: Welcome, state_dir: Path, heartbeat: HeartbeatThread) -> None:
        """Serve the devices, and return when enough of them are ready."""

    def close(self, status: ExitStatus) -> None:
        """Stop serving them."""


def check_job(welcome: Welcome, options: WorkerOptions, *, relay: bool) -> None:
    """Refuse a job that would bypass what this worker insists on, or that no valid spec gives.

    Raises
    ------
    WorkerExitError
        The worker cannot take part.
    """
    if options.secure_aggregation:
        demand_masks(welcome)
    simulated, clips = welcome.client_sums is not None, options.clip_norm is not None or welcome.clip_norm is not None
    protected = options.site or options.policy or options.privacy_ledger or welcome.masking or welcome.encoding
    unknown = [*(welcome.transforms.keys() - TRANSFORMS.keys()), *({welcome.compression} - {None, *COMPRESSING})]
    problems = {
        "the job has simulated clients, and a site, a worker with --privacy-ledger or one with secure aggregation trains only as itself": (
            simulated and protected
        ),
        "the job must have both secure aggregation and its encoding, or neither": (welcome.masking is None) != (welcome.encoding is None),
        "this worker clips its updates, which cannot be done in a job with a strategy": clips and welcome.methods,
        "differential privacy covers only the method train": welcome.privacy and set(welcome.methods or ()) - {"train"},
        "a relay cannot take part in a job with simulated clients or differential privacy": (relay and (simulated or welcome.privacy)),
        "the job wants this worker only to evaluate, and also sets terms for its training": (
            welcome.evaluator is not None and (simulated or welcome.masking or welcome.privacy or welcome.baselines)
        ),
        "a relay cannot take the slot of a worker that only evaluates": relay and welcome.evaluator is not None,
        "a job with differential privacy cannot have baselines": welcome.baselines and welcome.privacy,
        f"the job uses {', '.join(map(str, unknown))}, which this version of FedCore does not have; upgrade the worker": unknown,
    }
    for message, found in problems.items():
        if found:
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))


def assemble(
    trainer: Callable[[Context], Task] | Devices,
    welcome: Welcome,
    options: WorkerOptions,
    rounded: Callable[[int], int],
    heartbeat: HeartbeatThread,
    stopping: Event,
    code: str = "",
) -> tuple[Client | SimulatedClients, Protection, BaselineTrainer | None]:
    """Return the worker's client or simulated clients, the protocol that protects their updates, and the baseline trainer, if any.

    ``trainer`` is an entrypoint, or a relay's devices. ``code`` is the checksum of its project, if a policy has checked it.
    """
    pipeline = Pipeline.of_job(welcome, options.clip_norm, rounded)
    if callable(trainer) and welcome.client_sums is not None:
        clients = SimulatedClients(trainer, welcome, options, pipeline, welcome.client_sums)
        return clients, Protection(), BaselineTrainer(trainer, welcome, options, clients.evaluate_each) if welcome.baselines else None
    state_dir = open_state_dir(options, stopping)
    if options.state_dir is not None:
        keep_contract(state_dir, welcome, has_demands=options.has_demands)
    protection = Protection() if welcome.masking is None else SecureAggregationClient(options, welcome, state_dir, code)
    pipeline = replace(pipeline, codec=protection.codec or pipeline.codec)
    if callable(trainer):
        client = Client.of_runner(runner_class(welcome)(trainer, welcome, options, state_dir, pipeline.rounded), pipeline, state_dir)

        def evaluate(order: TaskOrder, file: WeightsFile) -> dict[int, UpdateReport]:
            return {welcome.index: client.evaluate(order, file.copy())}

        return client, protection, BaselineTrainer(trainer, welcome, options, evaluate, state_dir) if welcome.baselines else None
    trainer.start(welcome, state_dir, heartbeat)
    return Client(trainer, pipeline, state_dir), protection, None
