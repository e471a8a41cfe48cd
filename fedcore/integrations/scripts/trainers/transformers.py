"""Run one ``train()`` of Hugging Face's ``Trainer`` for the length of a job."""

# A job repeats the epochs of an update that did not count, and a restarted worker continues amid an
# epoch. The Trainer's callbacks can do neither, so this module calls its `_run_epoch`.
# ruff: noqa: SLF001

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from accelerate.data_loader import prepare_data_loader  # type: ignore[import-not-found]
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
from transformers.trainer_pt_utils import find_batch_size

from fedcore._util.process.log import log_event
from fedcore.integrations.scripts.script_side.passes import TrainingData
from fedcore.integrations.scripts.trainers.reference_model import ReferenceCheck
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    RESUMING,
    Refusals,
    Schedule,
    Training,
    check_processes,
    limit_metrics,
    metric_name,
    refuse_stop,
    require,
    trainer_job,
    weighted,
    worker_folder,
)
from fedcore.metrics import ratio
from fedcore.tasks import Evaluated
from fedcore.tasks.labels import Labels, find_labels

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.integrations.scripts.messages import ScriptWork

_TIMINGS = ("runtime", "samples_per_second", "steps_per_second", "model_preparation_time")
_OWN_LOGS = ("loss", "epoch", "learning_rate", "grad_norm", "num_input_tokens_seen")
"""What every Trainer logs about its training. The job measures the loss itself."""
_IGNORED_LABEL = -100


def federate(trainer: Any, options: dict[str, Any]) -> None:
    """Make ``trainer.train()`` take part in the job. ``options`` are passed to `Training`."""
    require("transformers>=5.10.4", trainer, "_run_epoch", "_loss_shifts_labels")
    args = trainer.args
    check_processes(args.world_size, "without GPUs, also set use_cpu=True")
    args.output_dir = worker_folder(args.output_dir)
    original_train = trainer.train

    def federated_train(resume_from_checkpoint: Any = None, *others: Any, **keywords: Any) -> Any:
        _check_options(trainer, resume_from_checkpoint)
        if trainer.lr_scheduler is None:
            _stretch_schedule(args)
        _turn_off_options(trainer)
        epochs = _TransformersEpochs(trainer, options)
        # Put our callback second: after the Trainer's own flow callback, but before those that show
        # or store the epoch.
        trainer.callback_handler.callbacks.insert(1, epochs)
        with patch.multiple(trainer, _run_epoch=epochs.run, training_step=epochs.training_step):
            result = original_train(None, *others, **keywords)
        trainer.remove_callback(epochs)
        # Save the final global model into the last checkpoint, which people will load. The Trainer
        # wrote it before the last aggregation.
        if args.save_strategy != "no":
            trainer.save_model(f"{args.output_dir}/checkpoint-{trainer.state.global_step}")
        return result

    trainer.train = federated_train


def _check_options(trainer: Any, resume_from_checkpoint: Any) -> None:
    """Raise `TaskRefusedError` if the Trainer has options that a job cannot follow."""
    refusals = Refusals()
    refusals.add(resume_from_checkpoint, "resume_from_checkpoint", RESUMING)
    refusals.add_stream(not hasattr(trainer.train_dataset, "__len__"))
    for callback in trainer.callback_handler.callbacks:
        stops_early = isinstance(callback, EarlyStoppingCallback)
        refusals.add(stops_early, "EarlyStoppingCallback", EARLY_STOPPING)
    refusals.add(
        trainer.args.auto_find_batch_size,
        "auto_find_batch_size",
        "it restarts training; set per_device_train_batch_size",
    )
    use_fsdp2 = 'use fsdp_config={"version": 2}'
    refusals.add(trainer.is_deepspeed_enabled, "DeepSpeed", use_fsdp2)
    uses_fsdp1 = trainer.is_fsdp_enabled and not trainer.accelerator.is_fsdp2
    refusals.add(uses_fsdp1, "FSDP1", use_fsdp2)
    refusals.check()


def _stretch_schedule(args: Any) -> None:
    """Let the schedule that the Trainer is about to create span the job."""
    job = trainer_job()
    if job.steps is None:
        args.num_train_epochs = job.epochs
        args.max_steps = -1
    else:
        args.max_steps = job.steps


def _turn_off_options(trainer: Any) -> None:
    """Turn off the options that the job takes over."""
    if trainer.args.push_to_hub:
        trainer.args.push_to_hub = False
        trainer.push_to_hub = lambda *_args, **_kwargs: None  # such scripts also call it at the end
        why = "each worker would publish its local models"
        log_event("option_turned_off", option="push_to_hub", why=why)
    if trainer.args.load_best_model_at_end:
        trainer.args.load_best_model_at_end = False
        why = "the run's best.safetensors is the best by spec.evaluation.metric"
        log_event("option_turned_off", option="load_best_model_at_end", why=why)


def _schedules(trainer: Any) -> list[Schedule]:
    """Return the length of the schedule, before the Trainer has created one itself."""
    args = trainer.args
    is_constant = args.lr_scheduler_type in ("constant", "constant_with_warmup")
    if is_constant and trainer.lr_scheduler is None:
        return []
    if args.max_steps > 0:
        return [Schedule("max_steps", args.max_steps, "step")]
    return [Schedule("num_train_epochs", args.num_train_epochs, "epoch")]


class _TransformersTraining(Training):
    """Adds the Trainer's step counter, tokenizer and reference model to the loop."""

    def __init__(self, trainer: Any, *args: Any, **kwargs: Any) -> None:
        self._trainer = trainer
        self._reference = ReferenceCheck(trainer)
        super().__init__(trainer.model, *args, **kwargs)

    def labels(self) -> Labels:
        trainer = self._trainer
        labeled = [] if self.model.has_personal_head else [trainer.model, trainer.train_dataset]
        # A processor for audio or images holds its tokenizer.
        processor = trainer.processing_class
        tokenizer = getattr(processor, "tokenizer", processor)
        text_encoding = {"chat_template": getattr(processor, "chat_template", None)}
        if hasattr(tokenizer, "get_vocab"):
            text_encoding["tokenizer"] = tokenizer.get_vocab()
        return find_labels(labeled, self.agree, text_encoding)

    def rows_per_step(self) -> int:
        args = self._trainer.args
        return int(args.train_batch_size * args.gradient_accumulation_steps * args.world_size)

    def begin_round(self, order: ScriptWork) -> None:
        if order.round == 1:
            self._reference.check_initial_model()
        super().begin_round(order)

    def skip_steps(self, steps: int) -> None:
        super().skip_steps(steps)
        self._trainer.state.global_step += steps
        self._trainer._globalstep_last_logged += steps

    def catch_up(self) -> None:
        self._trainer.state.global_step = self._trainer._globalstep_last_logged = self.position.step

    def skip_epochs(self, start: int, end: int) -> None:
        super().skip_epochs(start, end)
        self.skip_steps((end - start) * (self.steps_per_epoch or 0))


class _TransformersEpochs(TrainerCallback):  # type: ignore[misc]  # transformers is not installed for the type checker
    """Runs all epochs of the job in place of the Trainer's first one."""

    def __init__(self, trainer: Any, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._options = options
        self._schedules = _schedules(trainer)
        self._original_run_epoch = trainer._run_epoch
        self._original_training_step = trainer.training_step
        self._step_loss: Any = 0.0
        self._has_fetched_batch = False
        """Whether the Trainer has got a batch in the current epoch."""
        self._is_amid_step = False
        """Whether it has got a batch since its last optimizer step."""
        self._training: _TransformersTraining | None = None
        """None before and after the job."""

    def run(self, **arguments: Any) -> None:
        """Take part in the job. ``arguments`` are those of the Trainer's ``_run_epoch``."""
        trainer = self._trainer
        loader = arguments["train_dataloader"]
        self._data = TrainingData(loader)
        is_stream = self._data.length is None
        stateful = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler, self]
        self._training = training = _TransformersTraining(
            trainer,
            [*(part for part in stateful if part is not None), loader],
            self._schedules,
            None if is_stream else arguments["num_update_steps_per_epoch"],
            self._options,
            samples=None if is_stream else trainer.num_examples(loader),
            evaluate=None if trainer.eval_dataset is None else lambda: _evaluate(trainer),
        )

        callbacks = trainer.callback_handler
        is_first_epoch = True
        for epoch in training:
            # The Trainer has already called on_epoch_begin for the first epoch.
            if not is_first_epoch:
                trainer.control = callbacks.on_epoch_begin(
                    trainer.args, trainer.state, trainer.control
                )
            is_first_epoch = False

            _set_epoch(loader, epoch)
            self._has_fetched_batch = self._is_amid_step = False  # `_fetch` sets both
            # Let the Trainer train the epoch, with the arguments that the job overrides.
            epoch_arguments = arguments | self._plan_epoch(training, epoch)
            self._original_run_epoch(**epoch_arguments)

            # The Trainer itself asks to stop after an epoch without batches, which the job ignores.
            # After any other epoch, the request comes from one of the script's callbacks.
            refuse_stop(self._has_fetched_batch and trainer.control.should_training_stop)
            trainer.control.should_training_stop = False

        # The job is over, so keep the Trainer from running its own remaining epochs.
        self._training = None
        trainer.control.should_training_stop = True

    def _plan_epoch(self, training: Training, epoch: int) -> dict[str, Any]:
        """Return the arguments with which ``_run_epoch`` trains on what is left of an epoch."""
        accumulation = self._trainer.args.gradient_accumulation_steps
        batches_left = sys.maxsize  # a stream has no known end
        if self._data.length is not None:
            batches_left = self._data.length - training.position.batch
        fetch = partial(self._fetch, training.batches.iterate(self._data))
        return {
            "epoch": epoch,
            "train_dataloader": _Requests(fetch),
            "steps_in_epoch": batches_left,
            "num_update_steps_per_epoch": math.ceil(batches_left / accumulation),
        }

    def _fetch(self, batches: Iterator[Any]) -> Any:
        """Return the next batch for the Trainer, or raise ``StopIteration``.

        If the previous step was the last of a round, this waits for the next round.
        """
        try:
            batch = next(batches)
        except StopIteration:
            # The Trainer would otherwise go on asking, once for each step that it has planned.
            # Amid a step, it first has to train on the batches that it has already got.
            self._trainer.control.should_epoch_stop |= not self._is_amid_step
            raise
        self._has_fetched_batch = self._is_amid_step = True
        return batch

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the Trainer's ``training_step``, and add up the losses of a step."""
        loss = self._original_training_step(*args, **kwargs)
        self._step_loss += loss.detach().float()  # already divided among the batches of a step
        return loss

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        """Count the step, and keep the Trainer from ending the job."""
        training = self._training
        assert training is not None
        self._is_amid_step = False
        training.batches.note_step()
        training.log({"loss": self._step_loss})
        self._step_loss = 0.0
        if state.global_step >= state.max_steps:
            control.should_training_stop = False

        # Correct the fractional epoch, which the Trainer counts from where this process took it up.
        # The loop counts the current batch and step only at the next fetch, hence each "+ 1".
        batches_done = training.position.batch + 1
        state.epoch = training.position.epoch + batches_done / (self._data.length or math.inf)

        # A subclass hands over its own metrics, such as rewards, only when it logs.
        ends_epoch = batches_done == self._data.length
        ends_round = training.round.steps_taken + 1 == training.round.steps
        overrides_log = type(self._trainer).log is not Trainer.log
        if overrides_log and (ends_epoch or ends_round):
            control.should_log = True

    def on_log(self, _args: Any, _state: Any, _control: Any, logs: Any, **_: Any) -> None:
        """Pass on the numbers that a subclass logs about its training."""
        if self._training is None or "loss" not in logs:
            return
        numbers = {
            metric_name(name): value
            for name, value in logs.items()
            if isinstance(value, int | float) and name not in _OWN_LOGS and math.isfinite(value)
        }
        self._training.log(numbers)

    def state_dict(self) -> dict[str, int]:
        """Return the Trainer's position."""
        return {"global_step": self._trainer.state.global_step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the Trainer's position."""
        trainer = self._trainer
        step = state["global_step"]
        if trainer.state.global_step != step:
            trainer.state.global_step = step
            # The Trainer's next log would otherwise average its losses over the wrong steps.
            trainer._globalstep_last_logged = step
            trainer._tr_loss.zero_()


class _Requests:
    """An iterator that, unlike a generator, notices each request after its end."""

    def __init__(self, fetch: Callable[[], Any]) -> None:
        self._fetch = fetch

    def __iter__(self) -> _Requests:
        return self

    def __next__(self) -> Any:
        return self._fetch()


def _set_epoch(loader: Any, epoch: int) -> None:
    """Seed the order of an epoch, as the Trainer does if it gets the loader itself."""
    # Accelerate does not reach a batch sampler that it has divided among the processes.
    divided: Any = getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)
    for part in (loader, divided):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def _evaluate(trainer: Any) -> Evaluated:
    """Evaluate on the validation set, or on each of several, whose names prefix their metrics."""
    if not isinstance(trainer.eval_dataset, dict):
        return _evaluate_on(trainer, trainer.eval_dataset)
    samples = 0
    metrics = {}
    for set_name, dataset in trainer.eval_dataset.items():
        result = _evaluate_on(trainer, dataset)
        samples += result.samples
        # Across sites, each metric is weighted by the size of its own set.
        for name, value in result.metrics.items():
            metrics[f"{set_name}_{name}"] = weighted(value, result.samples)
    return Evaluated(samples, limit_metrics(metrics))


def _evaluate_on(trainer: Any, dataset: Any) -> Evaluated:
    """Return the Trainer's metrics, but with the loss as a mean over all targets.

    The Trainer's own loss is a mean of batches, whatever their numbers of tokens.
    """
    if hasattr(dataset, "__len__") and not len(dataset):
        return Evaluated(0, {})
    is_causal = _is_causal(trainer)
    prediction_step = trainer.prediction_step
    batch_sizes = []
    batch_losses = []

    def recording_step(model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        batch_sizes.append(_count_rows(inputs))
        targets = _count_targets(inputs, is_causal=is_causal)
        loss, logits, labels = prediction_step(model, inputs, *args, **kwargs)
        if loss is not None and targets:
            batch_losses.append(ratio(float(loss) * targets, targets))
        return loss, logits, labels

    with (
        _unsharded(trainer),
        patch.multiple(trainer, prediction_step=recording_step, _loss_shifts_labels=is_causal),
    ):
        logs = trainer.evaluate(dataset)
    # A subclass may add its own metrics, such as rewards, only to the log.
    logs = trainer.state.log_history[-1] | logs

    metrics = {}
    for key, value in logs.items():
        name = key.removeprefix("eval_")
        if key.startswith("eval_") and name not in _TIMINGS:
            metrics[metric_name(name)] = value
    if batch_losses:
        # Adding ratios adds their numerators and their denominators, which gives the mean.
        metrics["loss"] = sum(batch_losses)
    return Evaluated(sum(batch_sizes), limit_metrics(metrics))


@contextmanager
def _unsharded(trainer: Any) -> Iterator[None]:
    """Let every process evaluate all samples, as if it were alone.

    Shards are padded with repeated samples, which a batch's loss would include.
    """

    def prepare(loader: Any, **_: Any) -> Any:
        return prepare_data_loader(loader, num_processes=1, process_index=0)

    def gather(values: Any) -> Any:
        return values

    with (
        patch.multiple(trainer.accelerator, prepare_data_loader=prepare, gather=gather),
        patch.object(trainer, "gather_function", gather),
        patch.multiple(
            trainer.args,
            average_tokens_across_devices=False,
            # With persistent workers, the Trainer reuses its first loader for all later data.
            dataloader_persistent_workers=False,
        ),
    ):
        yield


def _is_causal(trainer: Any) -> bool:
    """Return whether the model predicts each token from the earlier ones."""
    model = trainer.model
    if hasattr(model, "peft_type"):
        model = model.get_base_model()
    # The Trainer does not recognize GPT-2, and would divide by one token too many for each text.
    has_causal_class = type(model).__name__ in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.values()
    return has_causal_class or trainer._loss_shifts_labels


def _count_rows(inputs: Any) -> int:
    """Return the size of a batch of tensors, or of a list of records, as GRPO has."""
    is_records = isinstance(inputs, list) and isinstance(inputs[0], Mapping)
    return len(inputs) if is_records else int(find_batch_size(inputs))


def _count_targets(inputs: Any, *, is_causal: bool) -> int:
    """Return the number of tokens, or else samples, of which a batch's loss is the mean."""
    labels: Any = inputs.get("labels") if isinstance(inputs, Mapping) else None
    has_token_labels = getattr(labels, "ndim", 0) == 2 and not labels.is_floating_point()
    if not has_token_labels:
        return _count_rows(inputs)
    if is_causal:
        labels = labels[:, 1:]  # nothing predicts the first token
    return int(labels.ne(_IGNORED_LABEL).sum())
