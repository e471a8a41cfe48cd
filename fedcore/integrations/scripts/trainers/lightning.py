"""Run one ``fit()`` of Lightning's ``Trainer`` for the epochs of a job."""

# A job repeats the epochs of an update that did not count. Lightning's callbacks cannot go back to
# an epoch, so this module replaces the trainer's fit loop.
# ruff: noqa: SLF001

from __future__ import annotations

import math
import re
from collections import Counter
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
from torch.utils.data import DistributedSampler

from fedcore.integrations.scripts.script_side.loaders import loader_samples
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    JOB_DECIDES_LENGTH,
    NO_LENGTH,
    REPLACES_GLOBAL_MODEL,
    RESUMING,
    Schedule,
    Training,
    check_processes,
    refuse,
    refuse_stop,
    require,
    weighted,
    worker_folder,
)
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from collections.abc import Iterator

_REFUSED_CALLBACKS = {
    "EarlyStopping": EARLY_STOPPING,
    "Timer": "the job decides how long to train; remove it, or max_time",
    "StochasticWeightAveraging": REPLACES_GLOBAL_MODEL,
    "WeightAveraging": REPLACES_GLOBAL_MODEL,
    "BaseFinetuning": "the trained parameters must stay the same throughout a job; remove it",
    "ModelPruning": "the model's tensors must stay the same throughout a job; remove it",
    "BatchSizeFinder": "it trains outside the job; set the batch size",
    "LearningRateFinder": "it trains outside the job; set the learning rate",
}


def federate(trainer: Any, package: str, **options: Any) -> None:
    """Make ``trainer.fit()`` take part in the job.

    ``package`` is ``lightning.pytorch`` or ``pytorch_lightning``. ``options`` are passed to
    `Training`.
    """
    fit_loop = trainer.fit_loop
    require("lightning>=2.5", fit_loop, "on_iteration_done", "_data_fetcher", "_combined_loader")
    _check_strategy(trainer.strategy)
    check_processes(trainer.world_size, "Lightning's devices must be the same number")
    _write_to_worker_folder(trainer)
    callbacks = import_module(f"{package}.callbacks")
    fit_loop.run = _LightningEpochs(trainer, callbacks, options).run


def _check_strategy(strategy: Any) -> None:
    holds_whole_model = type(strategy).__name__ in ("SingleDeviceStrategy", "DDPStrategy")
    # Unlike "ddp", these start their own processes even under torchrun.
    spawns_or_forks = getattr(strategy, "_start_method", "popen") != "popen"
    refuse(spawns_or_forks or not holds_whole_model, "this strategy", 'use "auto" or "ddp"')


def _write_to_worker_folder(trainer: Any) -> None:
    trainer._default_root_dir = worker_folder(trainer.default_root_dir)
    for checkpoint in trainer.checkpoint_callbacks:
        if getattr(checkpoint, "dirpath", None):
            checkpoint.dirpath = worker_folder(checkpoint.dirpath)
    # Loggers number their folders, and workers that start together would take the same number.
    for logger in trainer.loggers:
        for attribute in ("_root_dir", "_save_dir"):
            if folder := getattr(logger, attribute, None):
                setattr(logger, attribute, worker_folder(folder))


class _LightningEpochs:
    """Runs the epochs of the job in place of the trainer's fit loop.

    ``callbacks`` is Lightning's module of that name.
    """

    def __init__(self, trainer: Any, callbacks: Any, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._callbacks = callbacks
        self._options = options

    def run(self) -> None:
        """Take part in the job, with the steps of Lightning's own fit loop."""
        trainer = self._trainer
        fit_loop = trainer.fit_loop
        fit_loop.setup_data()
        self._check_options()
        fit_loop.reset()
        fit_loop.on_run_start()

        loaders = fit_loop._combined_loader.flattened
        with _unsharded(loaders, trainer.world_size):
            samples = sum(loader_samples(loader) or 0 for loader in loaders)
        self._training = Training(
            trainer.lightning_module,
            [*self._stateful_objects(), *loaders],
            self._schedule(),
            samples=samples,
            evaluate=self._evaluate if trainer.enable_validation else None,
            **self._options,
        )

        self._training.on_skip = self._skip_epochs
        observer = self._callbacks.LambdaCallback(on_train_batch_end=self._after_batch)
        trainer.callbacks.append(observer)
        for attempt, epoch in enumerate(self._training):
            # For epoch 0, Lightning expects the iterator that it has made at the start. That one is
            # used up if the first update did not count.
            if epoch == 0 and attempt > 0:
                with torch.random.fork_rng(devices=[]):
                    iter(fit_loop._data_fetcher)
            self._run_epoch()
        trainer.callbacks.remove(observer)
        fit_loop.on_run_end()
        self._save_global_model()

    def _check_options(self) -> None:
        trainer = self._trainer
        batches = trainer.num_training_batches
        refuse(trainer.ckpt_path, "ckpt_path", RESUMING)
        refuse(trainer.fast_dev_run, "fast_dev_run", JOB_DECIDES_LENGTH)
        refuse(trainer.max_steps != -1, "max_steps", JOB_DECIDES_LENGTH)
        refuse(batches == math.inf, "data without a length", NO_LENGTH)
        refuse(batches == 0, "a dataloader without batches", "give each worker some training data")
        refuse(
            trainer.reload_dataloaders_every_n_epochs,
            "reload_dataloaders_every_n_epochs",
            "the data must stay the same; remove it",
        )
        for name, advice in _REFUSED_CALLBACKS.items():
            refused_class = getattr(self._callbacks, name, ())  # older versions lack some
            for callback in trainer.callbacks:
                refuse(isinstance(callback, refused_class), name, advice)

    def _schedule(self) -> Schedule | None:
        """Return the length of the schedule, or None if no scheduler follows a plan."""
        if all(config.reduce_on_plateau for config in self._trainer.lr_scheduler_configs):
            return None
        return Schedule("max_epochs", self._trainer.max_epochs)

    def _stateful_objects(self) -> list[Any]:
        """Return what a checkpoint of Lightning would restore, apart from model and data."""
        trainer = self._trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        stateless = self._callbacks.Callback.state_dict
        return [
            *trainer.optimizers,
            *(config.scheduler for config in trainer.lr_scheduler_configs),
            trainer.precision_plugin,
            *(hook for hook in trainer.callbacks if type(hook).state_dict is not stateless),
            trainer.fit_loop.epoch_progress,
            epoch_loop.batch_progress,
            epoch_loop.scheduler_progress,
            epoch_loop.automatic_optimization.optim_progress,
            epoch_loop.manual_optimization.optim_step_progress,
        ]

    def _skip_epochs(self, start: float, end: float) -> None:
        """Move ``current_epoch`` and ``global_step`` past the epochs that were left out."""
        fit_loop = self._trainer.fit_loop
        trackers = [
            fit_loop.epoch_progress.current,
            fit_loop.epoch_progress.total,
            fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total,
            fit_loop.epoch_loop.manual_optimization.optim_step_progress.total,
        ]
        for tracker in trackers:
            counts = tracker.state_dict()
            moved = {name: round(count * end / start) for name, count in counts.items()}
            tracker.load_state_dict(moved)

    def _run_epoch(self) -> None:
        fit_loop = self._trainer.fit_loop
        self._loss_sum: Any = 0.0
        self._loss_count = 0
        fit_loop.on_advance_start()
        fit_loop.advance()
        fit_loop.on_advance_end()
        fit_loop.on_iteration_done()
        refuse_stop(self._trainer.should_stop)
        if self._loss_count:
            self._training.log(loss=float(self._loss_sum) / self._loss_count)

    def _after_batch(self, trainer: Any, module: Any, loss: Any, _batch: Any, index: int) -> None:
        """Add up the loss, report the progress, and end an epoch that is no longer needed."""
        if isinstance(loss, dict):
            loss = loss.get("loss")
        if loss is not None:
            # Lightning has divided it, to accumulate the gradients.
            divisor = trainer.accumulate_grad_batches if module.automatic_optimization else 1
            self._loss_sum += loss.detach().float() * divisor
            self._loss_count += 1
        is_needed = self._training.report((index + 1) / trainer.num_training_batches)
        if not is_needed and not trainer.fit_loop._should_accumulate():
            trainer.fit_loop._data_fetcher.done = True

    def _evaluate(self) -> Evaluated:
        """Run the validation loop on the whole site's data, without checkpoints or logs."""
        trainer = self._trainer
        val_loop = trainer.fit_loop.epoch_loop.val_loop
        silenced = (self._callbacks.Checkpoint, self._callbacks.ProgressBar)
        callbacks = [hook for hook in trainer.callbacks if not isinstance(hook, silenced)]

        trainer.validating = True
        val_loop.setup_data()
        loaders = val_loop._combined_loader.flattened
        with _unsharded(loaders, trainer.world_size):
            # Lightning has counted the batches of one process, after limit_val_batches.
            limits = [batches * trainer.world_size for batches in val_loop.max_batches]
            sizes = []
            for loader, limit in zip(loaders, limits, strict=True):
                if limit:
                    sizes.append(loader_samples(loader, limit) or 0)
            with (
                patch.multiple(trainer, callbacks=callbacks, _loggers=[]),
                patch.object(val_loop, "_max_batches", limits),
            ):
                results = val_loop.run()
        trainer.training = True

        metrics = {}
        for name, value in _merge_results(results, sizes, len(loaders)).items():
            metrics[_reported_name(name, trainer)] = value
        return Evaluated(sum(sizes), metrics)

    def _save_global_model(self) -> None:
        """Replace the best and the last checkpoint, which hold local models, with the global one.

        Scripts load them after ``fit``, as does ``test()`` without a model.
        """
        for checkpoint in self._trainer.checkpoint_callbacks:
            if not isinstance(checkpoint, self._callbacks.ModelCheckpoint):
                continue
            # There is none if no update of this worker has counted.
            if checkpoint.save_top_k and not checkpoint.best_model_path:
                checkpoint.best_model_path = checkpoint.format_checkpoint_name({})
            if checkpoint.save_last and not checkpoint.last_model_path:
                name = checkpoint.CHECKPOINT_NAME_LAST
                checkpoint.last_model_path = checkpoint.format_checkpoint_name({}, name)
            for path in (checkpoint.best_model_path, checkpoint.last_model_path):
                if path:
                    self._trainer.save_checkpoint(path, checkpoint.save_weights_only)


@contextmanager
def _unsharded(loaders: list[Any], processes: int) -> Iterator[None]:
    """Let each loader yield the samples of all processes, each sample once.

    Lightning's metrics would otherwise cover the first shard, or with ``sync_dist``, also the
    repeated samples with which shards are padded.
    """
    # In a single process, a DistributedSampler may divide the data among the job's workers.
    if processes == 1:
        yield
        return
    with ExitStack() as patches:
        for loader in loaders:
            sampler: Any = getattr(loader, "sampler", None)
            # A batch sampler overrides the loader's own sampler.
            sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", sampler)
            is_sharded = (
                isinstance(sampler, DistributedSampler) and sampler.num_replicas == processes
            )
            refuse(
                not is_sharded,
                "data that no DistributedSampler divides among the processes",
                "its samples cannot be counted; let Lightning add the sampler, or use one process",
            )
            size = len(sampler.dataset)
            patches.enter_context(
                patch.multiple(sampler, num_replicas=1, rank=0, num_samples=size, total_size=size)
            )
        yield


def _merge_results(results: list[Any], sizes: list[int], loaders: int) -> dict[str, Any]:
    """Return the metrics of all loaders. Each loader with batches has a result and a size."""
    has_several_sets = loaders > 1 and len(results) == len(sizes)
    occurrences = Counter[str]()
    for result in results:
        occurrences.update(result.keys())

    metrics = {}
    for position, result in enumerate(results):
        for name, value in result.items():
            # What is logged at the end of the epoch appears in all results, and covers all sets.
            if has_several_sets and occurrences[name] == 1:
                metrics[name] = weighted(float(value), sizes[position])
            else:
                metrics[name] = float(value)
    return metrics


def _reported_name(name: str, trainer: Any) -> str:
    """Return a metric's name in the job, such as ``loss`` for ``val_loss`` or ``val/loss``."""
    # With on_step=True, Lightning appends a suffix to the name that the script has logged.
    logged_name = name.removesuffix("_epoch")
    if logged_name in trainer.callback_metrics:
        name = logged_name
    name = re.sub(r"^val(id|idation)?[_/]", "", name)
    return re.sub(r"\W+", "_", name)
