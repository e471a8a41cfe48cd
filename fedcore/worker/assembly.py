"""Assemble the parts of a worker for the job that it has joined, or refuse the job.

Privacy and simulation are imported only for a job that asks for them. By then, the job's folder is
first on the path, where a file could hide a library. So their libraries are imported at once.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import cryptography.hazmat.primitives.hashes  # noqa: F401 - for secure aggregation
import psutil  # noqa: F401 - for a simulation

from fedcore.client.errors import WorkerExitError
from fedcore.client.formats.migration import migrate_state
from fedcore.client.lifecycle import Client, UploadSettings
from fedcore.client.other_runs import switch_to_run
from fedcore.client.protection import Protection
from fedcore.client.state_dir import open_state_dir, seed_file, seed_secret
from fedcore.client.task_runner import TaskRunner
from fedcore.protocol import conflicts
from fedcore.tasks.project_lookup import is_script
from fedcore.worker.contract import keep_contract
from fedcore.worker.saved_work.store import SavedWork, WorkOnDisk

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from threading import Event

    from fedcore._util.files.scratch import Buffer
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.activity import Activity
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.capabilities import Option
    from fedcore.protocol.messages import Order, UpdateReport, Welcome
    from fedcore.simulation.baselines.trainer import BaselineTrainer, ComparisonWriter
    from fedcore.simulation.runner import SimulatedClients
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task
    from fedcore.worker.gate import Gate
    from fedcore.worker.sums import WorkerSums


@dataclass(frozen=True, slots=True)
class WorkerAssembly:
    """The parts with which a worker takes part in its job."""

    client: Client | SimulatedClients
    upload: UploadSettings
    protection: Protection
    """The protocol that decides in what form the client's updates leave the worker."""
    baselines: BaselineTrainer | None
    saved_work: SavedWork
    options_in_effect: list[Option]
    """The options of the job and of the worker. Each request of a strategy must be compatible with
    them."""
    allocate_model: Callable[[int], Buffer | None] = lambda _size_bytes: None
    """See `TaskRunner.allocate_model`."""
    await_process: Callable[[Order, Activity], None] = lambda _order, _activity: None
    """See `TaskRunner.await_process`."""
    reload: Callable[[int], None] = lambda _round_number: None
    """See `TaskRunner.reload`."""
    confirm_state: Callable[[int], bool] = lambda _round_number: True
    """See `Client.confirm_state`."""


def options_in_effect(welcome: Welcome, options: WorkerOptions) -> list[Option]:
    """Return the worker's own options, and those of the job as far as the welcome shows them."""
    # `methods` lists the task's methods that a strategy calls; it is None without a strategy.
    has_other_methods = welcome.methods not in (None, ["train"])
    # A worker that only evaluates has no update to clip.
    clips_by_itself = options.clip_norm is not None and welcome.evaluator is None
    # The limit for an update's norm comes with the terms of secure aggregation (`encoding`) or of a
    # simulation (`client_sums`).
    limits = welcome.encoding or welcome.client_sums
    downloads_deltas = welcome.steps
    compresses_masked = welcome.encoding is not None and welcome.encoding.compressed_terms
    in_effect = {
        conflicts.SECURE_AGGREGATION: welcome.masking is not None,
        conflicts.SIMULATION: welcome.client_sums is not None,
        conflicts.COMPRESSION: downloads_deltas or welcome.compression or compresses_masked,
        conflicts.CLIP_NORM: welcome.clip_norm is not None or clips_by_itself,
        conflicts.MAX_NORM: limits is not None and limits.max_norm is not None,
        conflicts.PRIVACY: welcome.privacy is not None,
        conflicts.RECORD_PRIVACY: welcome.privacy is not None,
        conflicts.STRATEGY: welcome.methods is not None,
        conflicts.OTHER_METHODS: has_other_methods,
        conflicts.OTHER_REPLIES: has_other_methods,
        conflicts.EQUAL_WEIGHTS: welcome.equal_weights,
        conflicts.BASELINES: welcome.baselines,
        conflicts.SITES: options.site,
        conflicts.SCRIPT: is_script(options.entrypoint),
        conflicts.SITE_POLICY: options.policy or options.privacy_ledger,
    }
    return [option for option, applies in in_effect.items() if applies]


def refuse_conflicts(options: Sequence[Option]) -> None:
    """Raise `WorkerExitError` if two of these options cannot be combined."""
    conflict = conflicts.find_conflict(options)
    if conflict is not None:
        raise WorkerExitError.invalid(conflict.refusal)


def check_welcome(welcome: Welcome, options: WorkerOptions) -> None:
    """Raise `WorkerExitError` if this worker cannot take part in a job with these terms."""
    # If its policy requires masks, the worker refuses a job that does not mask the updates.
    if options.secure_aggregation:
        from fedcore.privacy.secure_aggregation.client import demand_masks

        demand_masks(welcome)
    # Masks are added to encoded updates, so neither works without the other.
    if (welcome.masking is None) != (welcome.encoding is None):
        raise WorkerExitError.invalid(
            "the job must have both secure aggregation and its encoding, or neither"
        )
    has_training_terms = any(
        (welcome.client_sums, welcome.masking, welcome.privacy, welcome.baselines)
    )
    if welcome.evaluator is not None and has_training_terms:
        raise WorkerExitError.invalid(
            "the job wants this worker only to evaluate, and also sets terms for its training"
        )
    refuse_conflicts(options_in_effect(welcome, options))


def assemble(
    create_task: Callable[[Context], Task],
    welcome: Welcome,
    options: WorkerOptions,
    gate: Gate,
    sums: WorkerSums,
    stopping: Event,
    write_comparison: ComparisonWriter | None,
) -> WorkerAssembly:
    """Create the task and the other parts for a job whose terms have passed `check_welcome`."""
    upload = UploadSettings.of_job(welcome, options.clip_norm, gate.as_reported)
    migrate_state(options.state_dir, welcome.run_id)
    # Only a simulation has terms for summing the updates of several clients.
    if welcome.client_sums is not None:
        return _assemble_simulation(create_task, welcome, options, upload)

    # 1. Lock the state directory. Refuse terms that contradict those stored there by an earlier
    # process, and store the new ones.
    state_dir = open_state_dir(options, stopping)
    if options.state_dir is not None:
        seed_secret(options, private=welcome.privacy is not None)  # creates its file, if needed
        keep_contract(state_dir, welcome, seed_file(options), has_demands=options.has_demands)
    # A site has a folder for each job, and must keep no data that it does not know of.
    if options.policy is None:
        switch_to_run(state_dir, welcome.run_id)

    # 2. Choose how updates are protected, and prepare the gate for requests.
    if welcome.masking is None:
        protection = Protection()
    else:
        from fedcore.privacy.secure_aggregation.client import SecureAggregationClient

        protection = SecureAggregationClient(options, welcome, state_dir)
    gate.open(protection)
    if protection.codec is not None:
        upload = replace(upload, codec=protection.codec)

    # 3. Only now may the user's code create the task, and load the data.
    create_runner = TaskRunner
    if welcome.privacy is not None:
        from fedcore.privacy.task_runner import PrivateTaskRunner

        create_runner = PrivateTaskRunner
    round_sample_count = gate.rounded
    task_sums = sums.open(protection, gate.find_sum_threshold(options))
    runner = create_runner(
        create_task, welcome, options, state_dir, round_sample_count, sums=task_sums
    )
    sums.close()
    client = Client(runner, upload, state_dir, partial(_may_defer_saving, welcome, options))

    # 4. Saved work is used only by a process for which all of this is the same.
    def identify() -> object:
        abilities = client.abilities
        code = [options.entrypoint, gate.identify_code(), *(abilities.settings or {}).items()]
        data = [options.data_dir, abilities.samples, abilities.eval_samples, abilities.fingerprint]
        return [client.run_id, welcome.terms, upload.clip_norm, code, data]

    saved_work = WorkOnDisk(
        state_dir,
        identify,
        keeps_updates=options.policy is None,
        is_private=welcome.privacy is not None,
    )

    def evaluate(order: Order, file: WeightsFile) -> dict[int, UpdateReport]:
        return {welcome.index: client.evaluate(order, file.copy())}

    baselines = None
    if welcome.baselines:
        from fedcore.simulation.baselines.trainer import BaselineTrainer

        baselines = BaselineTrainer(
            create_task, welcome, options, evaluate, state_dir, write_comparison
        )
    return WorkerAssembly(
        client,
        upload,
        protection,
        baselines,
        saved_work,
        options_in_effect(welcome, options),
        runner.allocate_model,
        runner.await_process,
        runner.reload,
        client.confirm_state,
    )


def _may_defer_saving(welcome: Welcome, options: WorkerOptions, order: Order) -> bool:
    """Return whether the job could go on if the worker died before it has saved its state."""
    # A site or a private worker never answers twice, so it would have to sit the round out.
    answers_only_once = options.policy is not None or welcome.privacy is not None
    return not answers_only_once or bool(order.may_sit_out)


def _assemble_simulation(
    create_task: Callable[[Context], Task],
    welcome: Welcome,
    options: WorkerOptions,
    upload: UploadSettings,
) -> WorkerAssembly:
    from fedcore.simulation.baselines.trainer import BaselineTrainer
    from fedcore.simulation.runner import SimulatedClients

    assert welcome.client_sums is not None
    clients = SimulatedClients(create_task, welcome, options, upload, welcome.client_sums)
    baselines = None
    if welcome.baselines:
        baselines = BaselineTrainer(create_task, welcome, options, clients.evaluate_each)
    return WorkerAssembly(
        clients, upload, Protection(), baselines, SavedWork(), options_in_effect(welcome, options)
    )
