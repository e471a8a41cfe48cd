"""Run one ``fit()`` of Lightning's ``Trainer`` for the epochs of a job."""

# Lightning's callbacks can neither add an epoch nor repeat one, so this module replaces methods of
# the trainer's loops.
# ruff: noqa: SLF001

from __future__ import annotations

import math
import re
from collections import Counter
from importlib import import_module
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch

from fedcore.integrations.scripts.loaders import loader_samples
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    NO_LENGTH,
    RESUMING,
    Training,
    own_folder,
    refuse,
    require,
    weighted,
)
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from fedcore.tasks.torch.sharing import Share

_OWN_MODEL = "it would replace the global model with a local one; remove it"
_REFUSED = {
    "EarlyStopping": EARLY_STOPPING,
    "Timer": "the job decides how long to train; remove it, or max_time",
    "StochasticWeightAveraging": _OWN_MODEL,
    "WeightAveraging": _OWN_MODEL,
    "BaseFinetuning": "the trained parameters must stay the same throughout a job; remove it",
    "ModelPruning": "the model's tensors must stay the same throughout a job; remove it",
    "BatchSizeFinder": "it trains outside the job; set the batch size",
    "LearningRateFinder": "it trains outside the job; set the learning rate",
}


def federate(trainer: Any, package: str, share: Share | None) -> None:
    """Make ``trainer.fit()`` take part in the job.

    ``package`` is ``lightning.pytorch`` or ``pytorch_lightning``.
    """
    require("lightning", trainer.fit_loop, "on_iteration_done", "_data_fetcher", "_combined_loader")
    require("lightning", trainer._checkpoint_connector, "_parse_ckpt_path")
    callbacks = import_module(f"{package}.callbacks")
    trainer._default_root_dir = own_folder(trainer.default_root_dir)
    for checkpoint in trainer.checkpoint_callbacks:
        if getattr(checkpoint, "dirpath", None):
            checkpoint.dirpath = own_folder(checkpoint.dirpath)
    # They number their folders, and workers that start together would take the same number.
    for logger in trainer.loggers:
        for attribute in ("_root_dir", "_save_dir"):
            if getattr(logger, attribute, None):
                setattr(logger, attribute, own_folder(getattr(logger, attribute)))
    trainer.fit_loop.run = _LightningEpochs(trainer, callbacks, share).run


class _LightningEpochs:
    """Runs the epochs of the job in place of the trainer's fit loop."""

    def __init__(self, trainer: Any, callbacks: Any, share: Share | None) -> None:
        self._trainer, self._callbacks, self._share = trainer, callbacks, share
        self._loss: Any = 0.0
        self._losses = 0

    def run(self) -> None:
        trainer, fit = self._trainer, self._trainer.fit_loop
        fit.setup_data()
        self._check()
        fit.reset()
        fit.on_run_start()
        loaders = fit._combined_loader.flattened
        self._training = Training(
            trainer.lightning_module,
            [*self._kept(), *loaders],
            share=self._share,
            samples=sum(loader_samples(loader) or 0 for loader in loaders),
            schedule=("max_epochs", trainer.max_epochs) if self._has_schedule() else None,
            evaluate=self._evaluate if trainer.enable_validation else None,
        )
        trainer.callbacks.append(
            hooks := self._callbacks.LambdaCallback(on_train_batch_end=self._after_batch)
        )
        for count, epoch in enumerate(self._training):
            # The first update did not count, and Lightning expects the iterator that it has made at
            # the start.
            if count and not epoch:
                with torch.random.fork_rng(devices=[]):
                    iter(fit._data_fetcher)
            self._run_epoch()
        trainer.callbacks.remove(hooks)
        fit.on_run_end()
        _keep_global_model(trainer)

    def _check(self) -> None:
        trainer = self._trainer
        refuse(trainer.ckpt_path, "ckpt_path", RESUMING)
        refuse(
            trainer.fast_dev_run, "fast_dev_run", "it trains a single batch; use it without a job"
        )
        refuse(
            trainer.max_steps != -1,
            "max_steps",
            (
                "the job decides how long to train; remove it, and set spec.rounds and "
                "spec.workload.epochs"
            ),
        )
        refuse(
            trainer.min_steps or trainer.min_epochs,
            "min_steps or min_epochs",
            "the job decides how long to train; remove it",
        )
        refuse(trainer.num_training_batches == math.inf, "a dataloader without a length", NO_LENGTH)
        refuse(
            not trainer.num_training_batches,
            "a dataloader without batches",
            "give each worker some training data",
        )
        refuse(
            trainer.reload_dataloaders_every_n_epochs,
            "reload_dataloaders_every_n_epochs",
            "the data must stay the same; remove it",
        )
        for name, advice in _REFUSED.items():
            refuse(
                any(
                    isinstance(callback, getattr(self._callbacks, name, ()))
                    for callback in trainer.callbacks
                ),
                name,
                advice,
            )

    def _has_schedule(self) -> bool:
        return any(not config.reduce_on_plateau for config in self._trainer.lr_scheduler_configs)

    def _kept(self) -> list[Any]:
        trainer, epoch = self._trainer, self._trainer.fit_loop.epoch_loop
        counters = [trainer.fit_loop.epoch_progress, epoch.batch_progress, epoch.scheduler_progress]
        counters += [
            epoch.automatic_optimization.optim_progress,
            epoch.manual_optimization.optim_step_progress,
        ]
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        callbacks = [
            callback
            for callback in trainer.callbacks
            if type(callback).state_dict is not self._callbacks.Callback.state_dict
        ]
        return [*trainer.optimizers, *schedulers, trainer.precision_plugin, *callbacks, *counters]

    def _run_epoch(self) -> None:
        trainer, fit = self._trainer, self._trainer.fit_loop
        self._loss, self._losses = 0.0, 0
        fit.on_advance_start()
        fit.advance()
        fit.on_advance_end()
        fit.on_iteration_done()
        refuse(trainer.should_stop, "a callback that stops training", EARLY_STOPPING)
        self._training.log(loss=float(self._loss) / self._losses if self._losses else None)

    def _after_batch(
        self, trainer: Any, module: Any, outputs: Any, _batch: Any, index: int
    ) -> None:
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if loss is not None:
            # Lightning has divided it, to accumulate the gradients.
            self._loss += loss.detach().float() * (
                trainer.accumulate_grad_batches if module.automatic_optimization else 1
            )
            self._losses += 1
        if (
            not self._training.report((index + 1) / trainer.num_training_batches)
            and not trainer.fit_loop._should_accumulate()
        ):
            trainer.fit_loop._data_fetcher.done = True

    def _evaluate(self) -> Evaluated:
        """Run the validation loop, but save no checkpoint of it."""
        trainer, validation = self._trainer, self._trainer.fit_loop.epoch_loop.val_loop
        quiet = (self._callbacks.Checkpoint, self._callbacks.ProgressBar)
        callbacks = [callback for callback in trainer.callbacks if not isinstance(callback, quiet)]
        trainer.validating = True
        with patch.object(trainer, "callbacks", callbacks), patch.object(trainer, "_loggers", []):
            results = validation.run()
        trainer.training = True
        loaders = (
            zip(validation._combined_loader.flattened, validation.max_batches, strict=True)
            if results
            else ()
        )
        counts = [loader_samples(loader, batches) or 0 for loader, batches in loaders if batches]
        # There is one result for each loader. What is logged at the end of the epoch appears in all
        # of them.
        occurrences = Counter(name for result in results for name in result)
        metrics: dict[str, Any] = {
            name: float(value) for result in results for name, value in result.items()
        }
        if len(results) == len(counts):
            for result, count in zip(results, counts, strict=True):
                own = {name: metrics[name] for name in result if occurrences[name] == 1}
                metrics |= weighted(own, count) if len(validation.max_batches) > 1 else {}
        return Evaluated(
            sum(counts), {_without_prefix(name): value for name, value in metrics.items()}
        )


def _keep_global_model(trainer: Any) -> None:
    """Make ``test()``, ``validate()`` and ``predict()`` use the global model.

    Without a model, they would load the best checkpoint.
    """
    connector = trainer._checkpoint_connector
    parse = connector._parse_ckpt_path
    folders = tuple(
        str(one.dirpath) for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", None)
    )

    def parse_path(state_fn: Any, ckpt_path: Any, **options: Any) -> Any:
        is_local = ckpt_path in ("best", "last") or str(ckpt_path).startswith(folders)
        refuse(is_local, "a checkpoint of fit() as ckpt_path", _OWN_MODEL)
        return parse(state_fn, ckpt_path, **{**options, "model_provided": True})

    connector._parse_ckpt_path = parse_path


def _without_prefix(name: str) -> str:
    """Return the name under which a job reports a metric: ``loss`` for ``val_loss`` or
    ``val/loss``.
    """
    return re.sub(r"\W+", "_", re.sub(r"^val(id|idation)?[_/]", "", name))
