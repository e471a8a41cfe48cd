"""Run one ``train()`` of Hugging Face's ``Trainer`` for the epochs of a job."""

# A job repeats the steps of an update that did not count, and a restarted worker continues amid an
# epoch. The Trainer's callbacks can do neither, so this module replaces methods of the instance.
# ruff: noqa: SLF001

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
from accelerate.data_loader import prepare_data_loader  # type: ignore[import-not-found]
from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
from transformers.trainer_pt_utils import find_batch_size

from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    JOB_DECIDES_LENGTH,
    NO_LENGTH,
    REPLACES_GLOBAL_MODEL,
    RESUMING,
    Schedule,
    Training,
    check_processes,
    job_epochs,
    refuse,
    refuse_stop,
    require,
    weighted,
    worker_folder,
)
from fedcore.metrics import ratio
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from collections.abc import Iterator

_TIMINGS = ("runtime", "samples_per_second", "steps_per_second", "model_preparation_time")
_IGNORED_LABEL = -100


def federate(trainer: Any, **options: Any) -> None:
    """Make ``trainer.train()`` take part in the job. ``options`` are passed to `Training`."""
    require("transformers>=5.10.4", trainer, "_run_epoch", "_load_rng_state", "_loss_shifts_labels")
    args = trainer.args
    check_processes(args.world_size, "without GPUs, also set use_cpu=True")
    args.output_dir = worker_folder(args.output_dir)
    train = trainer.train

    def federated_train(resume_from_checkpoint: Any = None, *others: Any, **keywords: Any) -> Any:
        refuse(resume_from_checkpoint, "resume_from_checkpoint", RESUMING)
        _check_options(trainer)
        if trainer.lr_scheduler is None:
            # The schedule that the Trainer creates then spans the job.
            args.num_train_epochs = job_epochs()
        epochs = _TransformersEpochs(trainer, options)
        trainer.add_callback(epochs)
        with patch.multiple(trainer, _run_epoch=epochs.run, training_step=epochs.training_step):
            result = train(None, *others, **keywords)
        trainer.remove_callback(epochs)
        # People load the last checkpoint, which was written before the last mean.
        if args.save_strategy != "no":
            trainer.save_model(f"{args.output_dir}/checkpoint-{trainer.state.global_step}")
        return result

    trainer.train = federated_train


def _check_options(trainer: Any) -> None:
    args = trainer.args
    refuse(args.max_steps > 0, "max_steps", JOB_DECIDES_LENGTH)
    refuse(not hasattr(trainer.train_dataset, "__len__"), "data without a length", NO_LENGTH)
    for callback in trainer.callback_handler.callbacks:
        refuse(isinstance(callback, EarlyStoppingCallback), "EarlyStoppingCallback", EARLY_STOPPING)
    refuse(args.load_best_model_at_end, "load_best_model_at_end", REPLACES_GLOBAL_MODEL)
    refuse(
        args.push_to_hub, "push_to_hub", "every worker would publish its local models; remove it"
    )
    refuse(
        args.auto_find_batch_size,
        "auto_find_batch_size",
        "it restarts training; set per_device_train_batch_size",
    )
    refuse(
        trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled,
        "DeepSpeed or FSDP",
        "each process must hold the whole model",
    )


def _schedule(trainer: Any) -> Schedule | None:
    """Return the length of the schedule, before the Trainer has created one itself."""
    is_constant = trainer.args.lr_scheduler_type in ("constant", "constant_with_warmup")
    if is_constant and trainer.lr_scheduler is None:
        return None
    return Schedule("num_train_epochs", trainer.args.num_train_epochs)


class _TransformersEpochs(TrainerCallback):  # type: ignore[misc]  # transformers is not installed for the type checker
    """Runs all epochs of the job in place of the Trainer's first one."""

    def __init__(self, trainer: Any, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._options = options
        self._schedule = _schedule(trainer)
        self._run_epoch = trainer._run_epoch
        self._training_step = trainer.training_step
        self._has_announced_epoch = True
        """Whether the callbacks know of the next epoch. The Trainer announces the first one."""

    def run(self, **arguments: Any) -> None:
        """Take part in the job. ``arguments`` are those of the Trainer's ``_run_epoch``."""
        trainer = self._trainer
        stateful = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler, self]
        self._training = Training(
            trainer.model,
            [part for part in stateful if part is not None],
            self._schedule,
            samples=trainer.num_examples(arguments["train_dataloader"]),
            evaluate=None if trainer.eval_dataset is None else lambda: _evaluate(trainer),
            whole_epochs=False,
            **self._options,
        )
        self._training.data = trainer.train_dataset
        self._training.on_skip = self._skip_epochs
        for _ in self._training:
            self._train_fraction(arguments)
        trainer.control.should_training_stop = True

    def _skip_epochs(self, start: float, end: float) -> None:
        """Count the steps of the epochs that were left out."""
        step = round(self._trainer.state.global_step * end / start)
        self.load_state_dict({"global_step": step})

    def _train_fraction(self, arguments: dict[str, Any]) -> None:
        """Train the job's next epoch, or fraction of one. It may span two of the Trainer's."""
        state = self._trainer.state
        self._loss_sum: Any = 0.0
        self._is_needed = True
        self._first_step = state.global_step
        # Rounding each fraction on its own would add up to more steps than the schedule has.
        epochs_at_end = self._training.trained + self._training.fraction
        steps_at_end = round(epochs_at_end * arguments["num_update_steps_per_epoch"])
        self._last_step = max(steps_at_end, self._first_step + 1)

        while self._is_needed and state.global_step < self._last_step:
            self._continue_epoch(arguments)
            refuse_stop(self._trainer.control.should_training_stop)
        self._training.log(loss=float(self._loss_sum) / (state.global_step - self._first_step))

    def _continue_epoch(self, arguments: dict[str, Any]) -> None:
        """Train from the current step to the end of its epoch, or to the last step."""
        trainer = self._trainer
        callbacks = trainer.callback_handler
        steps_per_epoch = arguments["num_update_steps_per_epoch"]
        epoch, steps_done = divmod(trainer.state.global_step, steps_per_epoch)
        arguments = arguments | {"epoch": epoch}  # it seeds the order of the data

        if not steps_done and not self._has_announced_epoch:
            trainer.control = callbacks.on_epoch_begin(trainer.args, trainer.state, trainer.control)
        self._has_announced_epoch = False
        trainer.control.should_epoch_stop = False

        with ExitStack() as patches:
            # Amid an epoch, the Trainer skips batches as it does after a checkpoint.
            if steps_done:
                batches_done = steps_done * trainer.args.gradient_accumulation_steps
                arguments["epochs_trained"] = epoch
                arguments["steps_trained_in_current_epoch"] = batches_done
                arguments["resume_from_checkpoint"] = "job"
                patches.enter_context(patch.object(trainer.args, "ignore_data_skip", new=False))
                # Starting the loader again draws a seed, which would change the dropout masks.
                rng_state = torch.get_rng_state()
                patches.enter_context(
                    patch.object(
                        trainer, "_load_rng_state", lambda _: torch.set_rng_state(rng_state)
                    )
                )
            # The end of a fraction is not the end of an epoch for the script's callbacks.
            if self._last_step < (epoch + 1) * steps_per_epoch:
                patches.enter_context(
                    patch.object(callbacks, "on_epoch_end", lambda _args, _state, control: control)
                )
            self._run_epoch(**arguments)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the Trainer's ``training_step``, and add up its losses."""
        loss = self._training_step(*args, **kwargs)
        self._loss_sum += loss.detach().float()  # already divided among the batches of a step
        return loss

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the progress, and pause at the last step or if the update is no longer needed."""
        if state.global_step >= state.max_steps:
            control.should_training_stop = False  # the job decides
        progress = (state.global_step - self._first_step) / (self._last_step - self._first_step)
        self._is_needed = self._training.report(progress)
        if not self._is_needed or state.global_step == self._last_step:
            control.should_epoch_stop = True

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


def _evaluate(trainer: Any) -> Evaluated:
    """Evaluate on the validation set, or on each of several, whose names prefix their metrics."""
    if not isinstance(trainer.eval_dataset, dict):
        return _evaluate_on(trainer, trainer.eval_dataset)
    samples = 0
    metrics = {}
    for set_name, dataset in trainer.eval_dataset.items():
        result = _evaluate_on(trainer, dataset)
        samples += result.samples
        for name, value in result.metrics.items():
            metrics[f"{set_name}_{name}"] = weighted(value, result.samples)
    return Evaluated(samples, metrics)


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
        batch_sizes.append(find_batch_size(inputs))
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

    metrics = {}
    for key, value in logs.items():
        name = key.removeprefix("eval_")
        if name != key and name not in _TIMINGS:
            metrics[name] = value
    if batch_losses:
        metrics["loss"] = sum(batch_losses)
    return Evaluated(sum(batch_sizes), metrics)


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


def _count_targets(inputs: Any, *, is_causal: bool) -> int:
    """Return the number of tokens, or else samples, of which a batch's loss is the mean."""
    labels = inputs.get("labels")
    has_token_labels = getattr(labels, "ndim", 0) == 2 and not labels.is_floating_point()
    if not has_token_labels:
        return int(find_batch_size(inputs))
    if is_causal:
        labels = labels[:, 1:]  # nothing predicts the first token
    return int(labels.ne(_IGNORED_LABEL).sum())
