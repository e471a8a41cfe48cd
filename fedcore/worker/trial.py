"""Try a job's task without a coordinator, for ``fedcore validate --try``.

The trial creates the task of worker 0, and trains one batch.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore.aggregation.tensors.errors import InvalidResultError, WeightsFormatError
from fedcore.aggregation.tensors.model_file import memory_reader
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.validation import Rejected, check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.options import WorkerOptions
from fedcore.engine.welcome import make_welcome
from fedcore.privacy.client_level.clipped_sum import check_tensors
from fedcore.privacy.task_runner import PrivateTaskRunner, runner_class
from fedcore.protocol.causes import is_permanently_declined
from fedcore.protocol.messages import Base, Order, OrderKind, Welcome, WorkOrder
from fedcore.protocol.seeds import init_seed, task_seed
from fedcore.protocol.strategy import StepOrder
from fedcore.runs.caveat_sentences import describe_own_caveat
from fedcore.strategy.server import explain, load_strategy
from fedcore.strategy.step import take_step
from fedcore.tasks.context import temporary_state_dir
from fedcore.tasks.errors import describe_error
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.errors import TrialFailedError

if TYPE_CHECKING:
    from fedcore.client.task_runner import TaskRunner
    from fedcore.spec import Spec


_ONE_BATCH = 1e-6
"""A number of epochs that yields exactly one batch, because `fedcore.tasks.Batches` rounds up."""


def try_task(spec: Spec, job_dir: Path | None, data_dir: Path | None) -> bool:
    """Run the trial in a process that prints the result or the error; return whether it passed."""
    options = {"coordinator": "http://localhost", "entrypoint": spec.task.worker_entrypoint}
    if job_dir is not None:
        options["job_dir"] = str(job_dir)
    if data_dir is not None:
        options["data_dir"] = str(data_dir)
    trial = {
        "options": options,
        "welcome": make_welcome(spec, "trial").to_wire(),
        "initial_weights": spec.task.start_path,
        "has_client_privacy": spec.client_privacy is not None,
        "step_order": None if spec.strategy is None else asdict(spec.step_order),
        "epochs": spec.workload.epochs,
    }
    command = [sys.executable, "-P", "-c", "from fedcore.worker.trial import _main; _main()"]
    process = subprocess.run(command, input=json.dumps(trial), text=True, check=False)
    return process.returncode == 0


def _main() -> None:
    """Run the trial that `try_task` has written to the standard input."""
    try:
        _run_trial(json.load(sys.stdin))
    except WorkerExitError as error:
        sys.exit(f"error: {error.status.message_with_detail}")
    except (OSError, WeightsFormatError, InvalidResultError, TrialFailedError) as error:
        sys.exit(f"error: {error}")


def _run_trial(trial: dict[str, Any]) -> None:
    """Run the trial that `try_task` has described, in the process that it has started."""
    welcome = Welcome.model_validate(trial["welcome"])
    options = WorkerOptions.model_validate({**trial["options"], "state_dir": temporary_state_dir()})
    initial_weights = trial["initial_weights"]
    step_order = trial["step_order"]
    if step_order is not None:
        _try_strategy(options, welcome, initial_weights, StepOrder(**step_order), trial["epochs"])
        return
    file = _try_training(options, welcome, initial_weights, trial["epochs"])
    # Check that the tensors suit client-level privacy. Skip a start file, whose tensors get their
    # roles only at the coordinator.
    if trial["has_client_privacy"] and initial_weights is None:
        check_tensors(file.layout)


def _try_training(
    options: WorkerOptions, welcome: Welcome, initial_weights: str | None, epochs: float
) -> WeightsFile:
    """Let worker 0 train from the initial weights, and return the result."""
    runner = _create_runner(options, welcome)
    if initial_weights is None:
        file = _create_weights(runner, welcome)
    else:
        file = _read_weights(initial_weights)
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
    runner = _create_runner(options, welcome)
    if initial_weights is not None:
        file = _read_weights(initial_weights)
    elif OrderKind.INIT in runner.abilities.tasks:
        file = _create_weights(runner, welcome)
    else:
        file = None  # a strategy needs no model

    try:
        strategy = load_strategy(order.entrypoint, options.job_dir)
        step = take_step(strategy, order, file, data_dir=options.data_dir)
    except Exception as error:  # noqa: BLE001 - user code
        sys.exit(f"error: the strategy failed: {explain(error, order)}")
    # The strategy has finished without asking the workers anything.
    if step.notes.done is not None:
        return

    # The strategy's next version is a file: a plain model to train, or a request to answer.
    request = RequestFile.read(step.version)
    file_to_overwrite = step.version if request is None else request.blank_reply()
    train_briefly(runner, welcome, epochs, file_to_overwrite, request)


def _create_runner(options: WorkerOptions, welcome: Welcome) -> TaskRunner:
    create_task = import_entrypoint(options)
    return runner_class(welcome)(create_task, welcome, options, temporary_state_dir())


def _create_weights(runner: TaskRunner, welcome: Welcome) -> WeightsFile:
    file, _ = runner.initialize(Order(kind=OrderKind.INIT, seed=init_seed(welcome.seed)))
    return file


def _read_weights(path: str) -> WeightsFile:
    return WeightsFile(bytearray(Path(path).read_bytes()))


def train_briefly(
    runner: TaskRunner,
    welcome: Welcome,
    epochs: float,
    file: WeightsFile,
    request: RequestFile | None = None,
) -> int:
    """Train one batch, or for a script that cannot stop there, one epoch. Print the result.

    ``epochs`` is the job's setting. Return the number of training samples. Raise
    `TrialFailedError` if the task declines, or fails on a record.
    """
    work = WorkOrder(epochs=_ONE_BATCH, deadline_seconds=0)
    is_script = welcome.planned_epochs is not None
    if is_script and welcome.local_steps is None:
        # Order one epoch, but let the script stop as early as it can. If the job has a fractional
        # number of epochs, order that instead, so that the trial shows whether the script refuses.
        is_fractional = epochs % 1 != 0
        amount = epochs if is_fractional else 1.0
        work = WorkOrder(
            epochs=amount, fraction=_ONE_BATCH, min_fraction=_ONE_BATCH, deadline_seconds=0
        )
    order = Order(
        kind=OrderKind.TRAIN,
        round=1,
        base=Base(id="", version=0, href="", bytes=len(file.body)),
        work=work,
        seed=task_seed(welcome.seed, index=0, round_number=1),
    )
    began = time.monotonic()
    report = runner.train(order, file, Activity(1), request)
    if is_permanently_declined(report):
        raise TrialFailedError(f"worker 0 has {report.declined}")
    # A job would skip a record that fails, but a trial has to show the error.
    if isinstance(runner, PrivateTaskRunner) and runner.record_error is not None:
        error = runner.record_error
        raise TrialFailedError(f"training failed: {describe_error(error)}: {error}") from error
    seconds = time.monotonic() - began

    if request is not None and request.call.method != "train":
        done = f"answered {request.call.method}()"
    elif not is_script:
        done = "trained one batch"
    elif report.fraction < 1 or welcome.local_steps:
        done = "trained one step"
    else:
        done = "trained one epoch"
    loss = "" if report.train_loss is None else f", loss {report.train_loss:.4g}"
    samples = report.samples if runner.abilities.samples_unknown else runner.abilities.samples
    print(f"worker 0: {count(samples, 'sample')}; {done} in {seconds:.2f} s{loss}")
    for caveat in runner.caveats:
        print(f"warning: {describe_own_caveat(caveat, 'worker 0')}")
    return samples


def _check_initial(file: WeightsFile) -> None:
    """Exit if the coordinator would reject these initial weights."""
    checked = check_file(memory_reader(file.body), len(file.body))
    if isinstance(checked, Rejected):
        sys.exit(f"error: the initial weights cannot be used: {checked.detail}")
