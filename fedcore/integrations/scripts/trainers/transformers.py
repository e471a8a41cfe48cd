"""Run one ``train()`` of Hugging Face's ``Trainer`` for the epochs of a job."""

# The Trainer's callbacks can neither add an epoch nor repeat one, so this module replaces methods
# of the instance.
# ruff: noqa: SLF001

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
from transformers.trainer_pt_utils import find_batch_size

from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    NO_LENGTH,
    RESUMING,
    Training,
    job_epochs,
    own_folder,
    refuse,
    require,
    weighted,
)
from fedcore.metrics import ratio
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from fedcore.tasks.torch.sharing import Share

_TIMINGS = ("runtime", "samples_per_second", "steps_per_second", "model_preparation_time")


def federate(trainer: Any, share: Share | None) -> None:
    """Make ``trainer.train()`` take part in the job."""
    require("transformers", trainer, "_run_epoch", "_load_rng_state", "_loss_shifts_labels")
    trainer.args.output_dir = own_folder(trainer.args.output_dir)
    train = trainer.train

    def federated_train(resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        _check(trainer, resume_from_checkpoint)
        own_epochs = trainer.args.num_train_epochs
        if trainer.lr_scheduler is None:
            # The schedule that the Trainer creates then spans the job.
            trainer.args.num_train_epochs = job_epochs()
        constant = trainer.lr_scheduler is None and trainer.args.lr_scheduler_type in (
            "constant",
            "constant_with_warmup",
        )
        schedule = (
            None
            if constant
            else ("num_train_epochs", own_epochs if trainer.lr_scheduler else job_epochs())
        )
        epochs = _TransformersEpochs(trainer, schedule, share)
        trainer.add_callback(epochs)
        with (
            patch.object(trainer, "_run_epoch", epochs.run),
            patch.object(trainer, "training_step", epochs.training_step),
        ):
            result = train(None, *args, **kwargs)
        trainer.remove_callback(epochs)
        return result

    trainer.train = federated_train


def _check(trainer: Any, checkpoint: Any) -> None:
    args = trainer.args
    refuse(checkpoint, "resume_from_checkpoint", RESUMING)
    refuse(
        args.max_steps > 0,
        "max_steps",
        (
            "the job decides how long to train; remove it, and set spec.rounds and "
            "spec.workload.epochs"
        ),
    )
    refuse(
        not hasattr(trainer.train_dataset, "__len__"), "a train_dataset without a length", NO_LENGTH
    )
    stops = any(
        isinstance(callback, EarlyStoppingCallback)
        for callback in trainer.callback_handler.callbacks
    )
    refuse(stops, "EarlyStoppingCallback", EARLY_STOPPING)
    refuse(
        args.load_best_model_at_end,
        "load_best_model_at_end",
        "it would replace the global model with a local one; remove it",
    )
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


class _TransformersEpochs(TrainerCallback):  # type: ignore[misc]  # transformers is not installed for the type checker
    """Runs all epochs of the job in place of the Trainer's first one."""

    def __init__(
        self, trainer: Any, schedule: tuple[str, float] | None, share: Share | None
    ) -> None:
        self._trainer, self._schedule, self._share = trainer, schedule, share
        self._run_epoch, self._training_step = trainer._run_epoch, trainer.training_step
        self._loss: Any = 0.0
        self._wanted = True
        self._first_step = self._last_step = 0
        """The values of ``global_step`` before and after the current epoch, or fraction of one."""

    def run(self, **arguments: Any) -> None:
        trainer = self._trainer
        kept = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler, self]
        self._training = Training(
            trainer.model,
            [part for part in kept if part is not None],
            share=self._share,
            samples=trainer.num_examples(arguments["train_dataloader"]),
            schedule=self._schedule,
            evaluate=None if trainer.eval_dataset is None else self._evaluate,
            whole_epochs=False,
        )
        steps_per_epoch, has_begun = arguments["num_update_steps_per_epoch"], True
        for _ in self._training:
            self._loss, self._first_step, self._wanted = 0.0, trainer.state.global_step, True
            # Rounding each fraction on its own would add up to more steps than the schedule has.
            self._last_step = max(
                round((self._training.trained + self._training.fraction) * steps_per_epoch),
                self._first_step + 1,
            )
            while self._wanted and trainer.state.global_step < self._last_step:
                if not has_begun and trainer.state.global_step % steps_per_epoch == 0:
                    trainer.control = trainer.callback_handler.on_epoch_begin(
                        trainer.args, trainer.state, trainer.control
                    )
                has_begun = False
                self._continue_epoch(steps_per_epoch, arguments)
                refuse(
                    trainer.control.should_training_stop,
                    "a callback that stops training",
                    EARLY_STOPPING,
                )
            self._training.log(
                loss=float(self._loss) / (trainer.state.global_step - self._first_step)
            )
        trainer.control.should_training_stop = True

    def _continue_epoch(self, steps_per_epoch: int, arguments: dict[str, Any]) -> None:
        """Train from the current step to the end of its epoch, or to the last step.

        The Trainer skips batches as after a checkpoint.
        """
        trainer = self._trainer
        epoch, done = divmod(trainer.state.global_step, steps_per_epoch)
        arguments = {**arguments, "epoch": epoch}  # it seeds the order of the data
        trainer.control.should_epoch_stop = False
        with ExitStack() as stack:
            if done:
                batches, generator = (
                    done * trainer.args.gradient_accumulation_steps,
                    torch.get_rng_state(),
                )
                arguments |= {
                    "epochs_trained": epoch,
                    "steps_trained_in_current_epoch": batches,
                    "resume_from_checkpoint": "job",
                }
                stack.enter_context(patch.object(trainer.args, "ignore_data_skip", new=False))
                # Starting the loader again draws a seed, which would change the dropout masks.
                stack.enter_context(
                    patch.object(
                        trainer,
                        "_load_rng_state",
                        lambda _checkpoint: torch.set_rng_state(generator),
                    )
                )
            if self._last_step < (epoch + 1) * steps_per_epoch:
                stack.enter_context(
                    patch.object(
                        trainer.callback_handler,
                        "on_epoch_end",
                        lambda _args, _state, control: control,
                    )
                )
            self._run_epoch(**arguments)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        loss = self._training_step(*args, **kwargs)
        self._loss += loss.detach().float()  # already divided among the batches of a step
        return loss

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step >= state.max_steps:
            control.should_training_stop = False  # the job decides
        self._wanted = self._training.report(
            (state.global_step - self._first_step) / (self._last_step - self._first_step)
        )
        if not self._wanted or state.global_step == self._last_step:
            control.should_epoch_stop = True

    def state_dict(self) -> dict[str, int]:
        return {"global_step": self._trainer.state.global_step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        trainer = self._trainer
        if trainer.state.global_step != state["global_step"]:
            trainer.state.global_step = trainer._globalstep_last_logged = state["global_step"]
            trainer._tr_loss.zero_()

    def _evaluate(self) -> Evaluated:
        data = self._trainer.eval_dataset
        parts = (
            {f"{name}_": part for name, part in data.items()}
            if isinstance(data, dict)
            else {"": data}
        )
        results = {prefix: self._evaluate_on(part) for prefix, part in parts.items()}
        metrics = {
            prefix + name: value
            for prefix, (samples, values) in results.items()
            for name, value in (weighted(values, samples) if prefix else values).items()
        }
        return Evaluated(sum(samples for samples, _ in results.values()), metrics)

    def _evaluate_on(self, data: Any) -> tuple[int, dict[str, Any]]:
        """Return the number of samples and the metrics.

        The Trainer's own loss is a mean of batches, whatever their numbers of tokens.
        """
        trainer, prediction_step = self._trainer, self._trainer.prediction_step
        sizes, losses = [], []
        base = (
            trainer.model.get_base_model() if hasattr(trainer.model, "peft_type") else trainer.model
        )
        # The Trainer does not recognize GPT-2 as causal, and would divide by one token too many for
        # each text.
        causal = (
            trainer._loss_shifts_labels
            or type(base).__name__ in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.values()
        )

        def weighted_step(model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            sizes.append(count := find_batch_size(inputs))
            labels = inputs.get("labels")
            if getattr(labels, "ndim", 0) == 2 and not labels.is_floating_point():
                count = int((labels[:, 1:] if causal else labels).ne(-100).sum())
            result = prediction_step(model, inputs, *args, **kwargs)
            if result[0] is not None and count:
                losses.append(ratio(float(result[0]) * count, count))
            return result

        if hasattr(data, "__len__") and not len(data):
            return 0, {}
        with (
            patch.object(trainer, "prediction_step", weighted_step),
            patch.object(trainer, "_loss_shifts_labels", causal),
        ):
            logs = trainer.evaluate(data)
        metrics = {
            key.removeprefix("eval_"): value
            for key, value in logs.items()
            if key.startswith("eval_")
        }
        metrics = {name: value for name, value in metrics.items() if name not in _TIMINGS}
        return sum(sizes), metrics | ({"loss": sum(losses)} if losses else {})
