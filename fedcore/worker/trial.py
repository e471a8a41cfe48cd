"""Try a job's task without a coordinator, for ``fedcore validate --try``: create the task of worker
0 and train one batch.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.aggregation.tensors.errors import InvalidResultError, WeightsFormatError
from fedcore.aggregation.tensors.model_file import memory_reader
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.validation import Rejected, check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.options import WorkerOptions
from fedcore.privacy.client_level.clipped_sum import check_tensors
from fedcore.privacy.task_runner import PrivateTaskRunner, runner_class
from fedcore.protocol.causes import is_permanently_declined
from fedcore.protocol.messages import Base, TaskKind, TaskOrder, Welcome, WorkOrder
from fedcore.protocol.seeds import init_seed, task_seed
from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.server import explain, load_strategy
from fedcore.strategy.step import take_step
from fedcore.tasks.errors import describe_error
from fedcore.tasks.task import temporary_state_dir
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.errors import TrialFailedError

if TYPE_CHECKING:
    from fedcore.client.task_runner import TaskRunner
    from fedcore.spec import Spec


_ONE_BATCH = 1e-6
"""A number of epochs that yields exactly one batch, because `fedcore.tasks.Batches` rounds up."""


def try_task(spec: Spec, job_dir: Path | None, data_dir: Path | None) -> bool:
    """Run the trial in a separate process, which prints the result or the error; return whether it
    succeeded.
    """
    options = {
        "coordinator": "http://localhost",
        "entrypoint": spec.task.worker_entrypoint,
        **({} if job_dir is None else {"job_dir": str(job_dir)}),
        **({} if data_dir is None else {"data_dir": str(data_dir)}),
    }
    plan = None if spec.privacy_plan is None else spec.privacy_plan.to_wire()
    job = {
        "replicas": spec.clients,
        "seed": spec.seed,
        "parameters": spec.task.worker_parameters,
        "privacy": plan,
    }
    job["planned_epochs"] = spec.planned_epochs
    order = None if spec.strategy is None else asdict(spec.step_order)
    command = [sys.executable, "-P", "-c", "from fedcore.worker.trial import _main; _main()"]
    given = json.dumps(
        [
            options,
            job,
            spec.task.initial_weights,
            spec.client_privacy is not None,
            order,
            spec.workload.epochs,
        ]
    )
    return subprocess.run(command, input=given, text=True, check=False).returncode == 0


def _main() -> None:
    options, job, initial_weights, client_level, order, epochs = json.load(sys.stdin)
    welcome = Welcome(session="", run_id="trial", index=0, heartbeat_seconds=5, **job)
    own = WorkerOptions.model_validate({**options, "state_dir": temporary_state_dir()})
    try:
        if order is not None:
            _try_strategy(
                own,
                welcome.model_copy(update={"methods": order["methods"]}),
                initial_weights,
                StepOrder(**order),
                epochs,
            )
            return
        file = _try(own, welcome, initial_weights, epochs)
        # The tensors of a start file get their roles from the coordinator.
        if client_level and initial_weights is None:
            check_tensors(file.layout)
    except WorkerExitError as error:
        status = error.status
        sys.exit(f"error: {status.message}{f': {status.detail}' if status.detail else ''}")
    except (OSError, WeightsFormatError, InvalidResultError, TrialFailedError) as error:
        sys.exit(f"error: {error}")


def _try(
    options: WorkerOptions, welcome: Welcome, initial_weights: str | None, epochs: float
) -> WeightsFile:
    runner = runner_class(welcome)(
        import_entrypoint(options), welcome, options, temporary_state_dir()
    )
    if initial_weights is None:
        file, _ = runner.initialize(TaskOrder(kind=TaskKind.INIT, seed=init_seed(welcome.seed)))
    else:
        file = WeightsFile(bytearray(Path(initial_weights).read_bytes()))
    _check_initial(file)
    train_briefly(runner, welcome, epochs, file)
    return file


def _try_strategy(
    options: WorkerOptions,
    welcome: Welcome,
    initial_weights: str | None,
    order: StepOrder,
    epochs: float,
) -> None:
    """Let worker 0 answer the strategy's first request."""
    runner = runner_class(welcome)(
        import_entrypoint(options), welcome, options, temporary_state_dir()
    )
    file = (
        None
        if initial_weights is None
        else WeightsFile(bytearray(Path(initial_weights).read_bytes()))
    )
    if file is None and TaskKind.INIT in runner.abilities.tasks:
        file, _ = runner.initialize(TaskOrder(kind=TaskKind.INIT, seed=init_seed(welcome.seed)))
    try:
        step = take_step(
            load_strategy(order.entrypoint, options.job_dir), order, file, data_dir=options.data_dir
        )
    except Exception as error:  # noqa: BLE001 - user code
        sys.exit(f"error: the strategy failed: {explain(error, order)}")
    if step.notes.done is None:
        request = RequestFile.read(step.version)
        train_briefly(
            runner,
            welcome,
            epochs,
            step.version if request is None else request.blank_reply(),
            request,
        )


def train_briefly(
    runner: TaskRunner,
    welcome: Welcome,
    epochs: float,
    file: WeightsFile,
    request: RequestFile | None = None,
) -> None:
    """Train one batch, or one epoch if the task has only whole ones.

    Such a task refuses the job's ``epochs`` if they have a fraction.
    """
    amount, unit = (
        (epochs if epochs % 1 else 1.0, "epoch")
        if runner.abilities.whole_epochs
        else (_ONE_BATCH, "batch")
    )
    order = TaskOrder(
        kind=TaskKind.TRAIN,
        round=1,
        base=Base(id="", version=0, href="", bytes=len(file.body)),
        work=WorkOrder(epochs=amount, deadline_seconds=0),
        seed=task_seed(welcome.seed, 0, 1),
    )
    began = time.monotonic()
    report = runner.train(order, file, Activity(1), request)
    if is_permanently_declined(report):
        raise TrialFailedError(f"worker 0 has {report.declined}")
    # A job would skip the record.
    if isinstance(runner, PrivateTaskRunner) and runner.record_error is not None:
        raise TrialFailedError(
            f"training failed: {describe_error(runner.record_error)}: {runner.record_error}"
        )
    loss = "" if report.train_loss is None else f", loss {report.train_loss:.4g}"
    did = (
        f"trained one {unit}"
        if request is None or request.call.method == "train"
        else f"answered {request.call.method}()"
    )
    samples = report.samples if runner.abilities.samples_unknown else runner.abilities.samples
    print(f"worker 0: {count(samples, 'sample')}; {did} in {time.monotonic() - began:.2f} s{loss}")


def _check_initial(file: WeightsFile) -> None:
    """Exit if the coordinator would reject these initial weights."""
    checked = check_file(memory_reader(file.body), len(file.body))
    if isinstance(checked, Rejected):
        sys.exit(f"error: the initial weights cannot be used: {checked.detail}")
