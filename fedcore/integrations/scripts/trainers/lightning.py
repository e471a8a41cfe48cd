"""Run one ``fit()`` of Lightning's ``Trainer`` for the length of a job."""

# A job repeats the epochs of an update that did not count. Lightning's callbacks cannot go back to
# an epoch, so this module replaces the trainer's fit loop.
# ruff: noqa: SLF001

from __future__ import annotations

import math
import re
from collections import Counter
from contextlib import ExitStack, contextmanager
from importlib import import_module
from itertools import chain, islice
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
from torch.utils.data import DistributedSampler

from fedcore.integrations.scripts.script_side.loaders import loader_samples
from fedcore.integrations.scripts.script_side.passes import (
    TrainingData,
    count_rows,
    without_restart,
)
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    REPLACES_GLOBAL_MODEL,
    RESUMING,
    Refusals,
    Schedule,
    Training,
    check_processes,
    metric_name,
    refuse,
    refuse_stop,
    require,
    trainer_job,
    weighted,
    worker_folder,
)
from fedcore.tasks import Evaluated
from fedcore.tasks.errors import ResumeError, TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Iterator

_STRATEGIES = ("SingleDeviceStrategy", "DDPStrategy", "ModelParallelStrategy")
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


def federate(trainer: Any, package: str, options: dict[str, Any]) -> None:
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
    if options["evaluate"] is not None:
        guarded = _refusing_other_runs(trainer)(options["evaluate"])
        options = options | {"evaluate": guarded}
    fit_loop.run = _LightningEpochs(trainer, callbacks, options).run


@contextmanager
def _refusing_other_runs(trainer: Any) -> Iterator[None]:
    """Refuse the trainer's other entry points, which would tear down the running ``fit``."""

    def refuse_run(*_args: Any, **_kwargs: Any) -> None:
        raise TaskRefusedError(
            "evaluate cannot call the trainer's validate, test or predict, because its fit is "
            "still running; loop over the validation data, and call the model on each batch"
        )

    with patch.multiple(trainer, validate=refuse_run, test=refuse_run, predict=refuse_run):
        yield


def _check_strategy(strategy: Any) -> None:
    """Refuse a strategy that spawns or forks processes, or shards other than with FSDP2."""
    is_supported = type(strategy).__name__ in _STRATEGIES
    # Unlike "ddp", these start their own processes even under torchrun.
    spawns_or_forks = getattr(strategy, "_start_method", "popen") != "popen"
    remedy = 'use "auto" or "ddp", or ModelParallelStrategy with fully_shard'
    refuse(spawns_or_forks or not is_supported, "this strategy", remedy)


def _write_to_worker_folder(trainer: Any) -> None:
    """Redirect the trainer's checkpoints and logs to this worker's own folders."""
    trainer._default_root_dir = worker_folder(trainer.default_root_dir)
    for checkpoint in trainer.checkpoint_callbacks:
        if getattr(checkpoint, "dirpath", None):
            checkpoint.dirpath = worker_folder(checkpoint.dirpath)
    # Loggers number their folders, and workers that start together would take the same number.
    for logger in trainer.loggers:
        for attribute in ("_root_dir", "_save_dir"):
            if folder := getattr(logger, attribute, None):
                setattr(logger, attribute, worker_folder(folder))


class _LightningTraining(Training):
    """Adds Lightning's counters to the loop."""

    def __init__(self, trainer: Any, *args: Any, **kwargs: Any) -> None:
        self._trainer = trainer
        super().__init__(trainer.lightning_module, *args, **kwargs)
        self.schedules.per_epoch = [
            config.scheduler
            for config in trainer.lr_scheduler_configs
            if config.interval == "epoch"
        ]

    def rows_per_step(self) -> int:
        return super().rows_per_step() * int(self._trainer.accumulate_grad_batches)

    def skip_steps(self, steps: int) -> None:
        """Move ``global_step`` too, which counts the steps of all optimizers."""
        # Scale by the number of Lightning's steps that each of the loop's steps has had so far.
        global_steps = round(steps * self._trainer.global_step / self.position.step)
        super().skip_steps(steps)
        self._add_global_steps(global_steps)

    def _add_global_steps(self, global_steps: int) -> None:
        epoch_loop = self._trainer.fit_loop.epoch_loop
        if self._trainer.lightning_module.automatic_optimization:
            tracker = epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        else:
            tracker = epoch_loop.manual_optimization.optim_step_progress.total
        _add_to_counts(tracker, global_steps)

    def catch_up(self) -> None:
        position = self.position
        fit_loop = self._trainer.fit_loop
        self._add_global_steps(position.step * len(self._trainer.optimizers))
        _add_to_counts(fit_loop.epoch_loop.batch_progress.current, position.batch)
        # `skip_epochs` adds those that the last round has left out.
        for tracker in (fit_loop.epoch_progress.current, fit_loop.epoch_progress.total):
            _add_to_counts(tracker, position.epoch - position.skipped_epochs)

    def skip_epochs(self, start: int, end: int) -> None:
        super().skip_epochs(start, end)
        progress = self._trainer.fit_loop.epoch_progress
        _add_to_counts(progress.current, end - start)
        _add_to_counts(progress.total, end - start)
        if self.position.step:
            self.skip_steps((end - start) * (self.steps_per_epoch or 0))


def _add_to_counts(tracker: Any, amount: int) -> None:
    """Add to all counters in one of Lightning's progress trackers."""
    tracker.load_state_dict({name: count + amount for name, count in tracker.state_dict().items()})


class _LightningData:
    """The training data. Lightning has begun its first pass before the fit loop runs."""

    def __init__(self, fit_loop: Any) -> None:
        self._combined_loader = fit_loop._combined_loader
        fetcher = fit_loop._data_fetcher
        fetched_ahead = getattr(fetcher, "batches", ())
        self._begun_pass: Iterator[Any] | None = chain(
            fetched_ahead, without_restart(fetcher.iterator)
        )
        """A pass that the next iteration takes instead of beginning one, or None."""

    def __len__(self) -> int:
        return len(self._combined_loader)

    def __iter__(self) -> Iterator[Any]:
        begun = self._begun_pass
        self._begun_pass = None
        return without_restart(iter(self._combined_loader)) if begun is None else begun

    def prepare(self, epoch: int) -> None:
        """Let an epoch draw the same random numbers, even after a restart or when it is repeated.

        Beginning a pass draws a seed. Lightning does that before epoch 0, but within later epochs.
        """
        if epoch > 0:
            # After a restart, the pass that Lightning has begun is still unused.
            self._begun_pass = None
        elif self._begun_pass is None:
            # Epoch 0 is repeated, so begin its pass without advancing the global generator.
            with torch.random.fork_rng(devices=[]):
                self._begun_pass = iter(self)


class _CallbackMetrics:
    """What schedulers and checkpoints monitor. An epoch that is resumed may not log it again."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        return dict(self._trainer.callback_metrics)

    def load_state_dict(self, metrics: dict[str, Any]) -> None:
        self._trainer.callback_metrics.update(metrics)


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
        # 1. Set up the training, as Lightning does.
        fit_loop.setup_data()
        self._check_options()
        fit_loop.reset()
        fit_loop.on_run_start()

        # 2. Create the loop, with the size of the data unless it is a stream.
        loaders = fit_loop._combined_loader.flattened
        samples = None
        steps_per_epoch = None
        if trainer.num_training_batches != math.inf:
            steps_per_epoch = math.ceil(
                trainer.num_training_batches / trainer.accumulate_grad_batches
            )
        if all(loader_samples(loader) is not None for loader in loaders):
            with _unsharded(loaders, trainer.world_size):
                samples = sum(loader_samples(loader) or 0 for loader in loaders)
        self._training = _LightningTraining(
            trainer,
            [*self._stateful_objects(), *loaders],
            self._schedules(),
            steps_per_epoch,
            self._options,
            samples=samples,
            evaluate=self._evaluate if trainer.enable_validation else None,
        )

        # 3. Run the epochs that the job asks for.
        passes = _LightningData(fit_loop)
        data = TrainingData(passes, loader=loaders[0] if len(loaders) == 1 else None)
        data.can_resume = not self._takes_iterator()
        observer = self._callbacks.LambdaCallback(on_train_batch_end=self._observe_batch)
        trainer.callbacks.append(observer)
        for epoch in self._training:
            passes.prepare(epoch)
            self._run_epoch(data)
        trainer.callbacks.remove(observer)
        fit_loop.on_run_end()
        self._save_global_model()

    def _check_options(self) -> None:
        """Raise `TaskRefusedError` if the trainer has options that a job cannot follow."""
        trainer = self._trainer
        batches = trainer.num_training_batches
        refusals = Refusals()
        refusals.add(trainer.ckpt_path, "ckpt_path", RESUMING)
        refusals.add(trainer.fast_dev_run, "fast_dev_run", "use fedcore validate --try")
        refusals.add_stream(batches == math.inf)
        refusals.add(
            batches == 0, "a dataloader without batches", "give each worker some training data"
        )
        refusals.add(
            trainer.reload_dataloaders_every_n_epochs,
            "reload_dataloaders_every_n_epochs",
            "the data must stay the same; remove it",
        )
        refusals.add(
            self._takes_iterator() and trainer_job().steps,
            "dataloader_iter with workload.steps",
            "its batches cannot be counted; let training_step take a batch",
        )
        for name, advice in _REFUSED_CALLBACKS.items():
            refused_class = getattr(self._callbacks, name, ())  # older versions lack some
            for callback in trainer.callbacks:
                refusals.add(isinstance(callback, refused_class), name, advice)
        refusals.check()

    def _takes_iterator(self) -> bool:
        """Return whether ``training_step`` fetches its own batches, from ``dataloader_iter``."""
        return hasattr(self._trainer.fit_loop._data_fetcher, "iterator_wrapper")

    def _schedules(self) -> list[Schedule]:
        """Return the limits of the schedule; none if no scheduler follows a plan."""
        trainer = self._trainer
        if all(config.reduce_on_plateau for config in trainer.lr_scheduler_configs):
            return []
        return [
            Schedule("max_epochs", trainer.max_epochs or -1, "epoch"),
            Schedule("max_steps", trainer.max_steps, "step"),
        ]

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
            _CallbackMetrics(trainer),
        ]

    def _run_epoch(self, data: TrainingData) -> None:
        """Run what is left of an epoch, with the calls that Lightning's own fit loop would make."""
        trainer = self._trainer
        fit_loop = trainer.fit_loop
        fit_loop.on_advance_start()
        fit_loop.epoch_loop.reset()
        self._data = data
        self._hand_to_fetcher(self._training.batches.begin(data))

        has_reached_end = self._run_batches()
        if has_reached_end:
            self._training.batches.end()
        elif not self._training.is_over:
            self._end_short_epoch()
        fit_loop.on_advance_end()
        fit_loop.on_iteration_done()
        refuse_stop(trainer.should_stop)

    def _check_epoch_means(self) -> None:
        """Stop a resumed epoch if a scheduler follows a mean that lacks its first batches."""
        batches = self._training.batches
        if batches.is_resumed and not batches.lacks_variables and self._schedules_by_epoch_mean():
            raise ResumeError(
                "a scheduler monitors a mean over the training epoch, which would lack the batches "
                "before the restart; let it monitor a validation metric"
            )

    def _schedules_by_epoch_mean(self) -> bool:
        """Return whether a scheduler monitors a value that Lightning adds up over the training."""
        monitored = {config.monitor for config in self._trainer.lr_scheduler_configs}
        return any(
            logged.meta.on_epoch and monitored & {logged.meta.name, f"{logged.meta.name}_epoch"}
            for logged in self._trainer.fit_loop.epoch_loop._results.values()
            # The other hooks log once in an epoch.
            if "epoch" not in logged.meta.fx
        )

    def _hand_to_fetcher(self, batches: Iterator[Any]) -> None:
        """Make Lightning's fetcher yield these batches, and count on from the loop's position."""
        fetcher = self._trainer.fit_loop._data_fetcher
        fetcher.reset()
        fetcher.iterator = batches
        fetcher.fetched = self._training.position.batch
        # It reads a stream one batch ahead, to know which is the last.
        if fetcher.length is None and hasattr(fetcher, "batches"):
            fetcher.batches = list(islice(batches, 1))

    def _run_batches(self) -> bool:
        """Train until the data ends, and return True, or until the job stops the epoch."""
        trainer = self._trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        fetcher = trainer.fit_loop._data_fetcher
        while not epoch_loop._num_ready_batches_reached():
            self._rows_in_batch = 0  # `_observe_batch` sets it during `advance`
            try:
                epoch_loop.advance(fetcher)
            except StopIteration:
                break
            # With manual optimization, a hook on the first optimizer notes the steps instead.
            is_automatic = trainer.lightning_module.automatic_optimization
            if is_automatic and not epoch_loop._should_accumulate():
                self._training.batches.note_step()
            epoch_loop.on_advance_end(fetcher)
            epoch_loop.on_iteration_done()
            refuse_stop(trainer.should_stop)
            self._check_epoch_means()
            if not self._training.batches.end_batch(self._rows_in_batch):
                return False
        return True

    def _end_short_epoch(self) -> None:
        """Step the schedulers and validate, as after the last batch, in an epoch cut short."""
        trainer = self._trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        epoch_loop.batch_progress.is_last_batch = True
        epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        if epoch_loop._should_check_val_epoch():
            trainer.validating = True
            epoch_loop.val_loop.run()
            trainer.training = True

    def _observe_batch(self, trainer: Any, module: Any, loss: Any, batch: Any, _index: int) -> None:
        """Count a batch's rows, and pass on its loss and what its step has logged."""
        self._rows_in_batch = self._data.count_rows(batch)
        logged = trainer.fit_loop.epoch_loop._results.metrics(on_step=True)["callback"]
        metrics = {
            metric_name(re.sub(r"^train(ing)?[_/]", "", name)): value
            for name, value in logged.items()
            # A value that is also logged by epoch appears twice.
            if not (name.endswith("_step") and name.removesuffix("_step") in logged)
        }
        if isinstance(loss, dict):
            loss = loss.get("loss")
        if loss is not None:
            # Lightning has divided it, to accumulate the gradients.
            divisor = trainer.accumulate_grad_batches if module.automatic_optimization else 1
            metrics["loss"] = loss.detach().float() * divisor
        self._training.log(metrics)

    def _evaluate(self) -> Evaluated:
        """Run the validation loop on the whole site's data, without checkpoints or logs."""
        trainer = self._trainer
        val_loop = trainer.fit_loop.epoch_loop.val_loop
        silenced = (self._callbacks.Checkpoint, self._callbacks.ProgressBar)
        callbacks = [hook for hook in trainer.callbacks if not isinstance(hook, silenced)]
        # The rows of a stream have to be counted.
        rows = Counter[int]()

        def add_rows(_trainer: Any, _module: Any, batch: Any, _index: int, loader: int = 0) -> None:
            rows[loader] += count_rows(batch)

        callbacks.append(self._callbacks.LambdaCallback(on_validation_batch_start=add_rows))

        trainer.validating = True
        val_loop.setup_data()
        loaders = val_loop._combined_loader.flattened
        with _unsharded(loaders, trainer.world_size):
            # Lightning has counted the batches of one process, after limit_val_batches.
            limits = [batches * trainer.world_size for batches in val_loop.max_batches]
            with (
                patch.multiple(trainer, callbacks=callbacks, _loggers=[]),
                patch.object(val_loop, "_max_batches", limits),
            ):
                results = val_loop.run()
            # The samples of each loader that has had batches.
            sizes = []
            for index, (loader, limit) in enumerate(zip(loaders, limits, strict=True)):
                if limit:
                    sizes.append(loader_samples(loader, limit) or rows[index])
        trainer.training = True

        metrics = {}
        for name, value in _merge_results(results, sizes, loader_count=len(loaders)).items():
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


def _merge_results(results: list[Any], sizes: list[int], loader_count: int) -> dict[str, Any]:
    """Return the metrics of all loaders. Each loader with batches has a result and a size."""
    has_several_sets = loader_count > 1 and len(results) == len(sizes)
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
    return metric_name(re.sub(r"^val(id|idation)?[_/]", "", name))
