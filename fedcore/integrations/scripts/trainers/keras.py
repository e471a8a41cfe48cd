"""Run one ``fit()`` of a Keras 3 model for the length of a job."""

# Keras has no public interface for the counter that orders the data, or for listing nested layers.
# ruff: noqa: SLF001

from __future__ import annotations

import inspect
import math
import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import keras
import numpy as np
from keras.src.backend.common import global_state
from keras.src.random.seed_generator import global_seed_generator
from keras.src.trainers.data_adapters import array_slicing, get_data_adapter
from xxhash import xxh3_128_hexdigest

from fedcore.integrations.scripts.script_side.loaders import is_loader, loader_samples
from fedcore.integrations.scripts.script_side.metrics import needs_argument
from fedcore.integrations.scripts.script_side.settings import InitialSettings
from fedcore.integrations.scripts.trainers.keras_data import JobAdapter
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    REPLACES_GLOBAL_MODEL,
    RESUMING,
    Refusals,
    Schedule,
    Training,
    refuse_stop,
    trainer_job,
    worker_folder,
)
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from fedcore.integrations.scripts.messages import ScriptSnapshot
    from fedcore.tasks.task import Weights

_GLOBAL_GENERATOR = "global_seed_generator"
_CALLBACK_STATE = ("best", "wait", "cooldown_counter")
"""The attributes in which Keras's callbacks remember earlier epochs."""


def federate(model: Any, options: dict[str, Any]) -> None:
    """Make ``model.fit()`` take part in the job. ``options`` are passed to `Training`."""
    fit = model.fit
    # The loop knows only the model's weights, and would pass these as the argument.
    evaluate = options["evaluate"]
    if evaluate is not None and needs_argument(evaluate):
        options = options | {"evaluate": partial(evaluate, model)}

    def federated_fit(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(fit).bind(*args, **kwargs)
        call.apply_defaults()
        arguments = dict(call.arguments)
        arguments["callbacks"] = arguments["callbacks"] or []
        x, adapter = _take_training_data(model, arguments)
        _check_options(model, adapter, arguments)
        checkpoints = _write_to_worker_folder(arguments["callbacks"])
        job_callbacks = _KerasEpochs(model, adapter, x, arguments, options)
        # The job decides how many epochs there are: its callbacks end this endless `fit`.
        with suppress(_NoEpochsError):
            fit(adapter, **arguments | {"epochs": sys.maxsize, "callbacks": job_callbacks})
        for path, checkpoint in checkpoints.items():
            _save_global_model(model, checkpoint, path)
        return model.history

    model.fit = federated_fit


def _check_options(model: Any, adapter: JobAdapter, arguments: dict[str, Any]) -> None:
    """Raise `TaskRefusedError` if ``fit`` has options that a job cannot follow."""
    refusals = Refusals()
    refusals.add(arguments["initial_epoch"], "initial_epoch", RESUMING)
    for callback in arguments["callbacks"]:
        resumes = isinstance(callback, keras.callbacks.BackupAndRestore)
        refusals.add(resumes, "BackupAndRestore", RESUMING)
        stops_early = isinstance(callback, keras.callbacks.EarlyStopping)
        refusals.add(stops_early, "EarlyStopping", EARLY_STOPPING)
    refusals.add_stream(adapter.is_stream)
    refusals.add(
        arguments["validation_steps"],
        "validation_steps",
        "an evaluation must cover its data; remove it, and pass less data",
    )
    refusals.add(
        adapter.needs_position and not adapter.can_position,
        "workload.steps or steps_per_epoch",
        "they need the backend jax or torch, and steps_per_execution=1",
    )
    refusals.add(getattr(_optimizer(model), "use_ema", False), "use_ema", REPLACES_GLOBAL_MODEL)
    refusals.check()


def _optimizer(model: Any) -> Any:
    """Return the optimizer without the wrapper for mixed precision, or None if there is none."""
    optimizer = getattr(model, "optimizer", None)
    return getattr(optimizer, "inner_optimizer", optimizer)


def _adjustable_rate(model: Any) -> float | None:
    """Return the optimizer's learning rate, or None if a schedule computes it."""
    rate = _optimizer(model)._learning_rate
    return None if callable(rate) else float(_to_array(rate))


def _take_training_data(model: Any, arguments: dict[str, Any]) -> tuple[Any, JobAdapter]:
    """Remove the training data from the arguments of ``fit``, and return its inputs and adapter.

    ``fit`` would create the adapter itself, but the job has to say where an epoch begins.
    """
    x = arguments.pop("x")
    y = arguments.pop("y")
    sample_weight = arguments.pop("sample_weight")
    validation_split = arguments.pop("validation_split")
    if validation_split and arguments["validation_data"] is None:
        (x, y, sample_weight), arguments["validation_data"] = array_slicing.train_validation_split(
            (x, y, sample_weight), validation_split
        )
    adapter = get_data_adapter(
        x,
        y,
        sample_weight,
        batch_size=arguments["batch_size"],
        shuffle=arguments["shuffle"],
        class_weight=arguments.pop("class_weight"),
    )
    return x, JobAdapter(adapter, arguments.pop("steps_per_epoch"), model.steps_per_execution)


def _count_samples(x: Any) -> int:
    """Return the number of samples in arrays, a ``DataLoader``, or a dataset of batches."""
    if hasattr(x, "batch_sampler"):
        return loader_samples(x) or 0
    if isinstance(x, keras.utils.PyDataset):
        return sum(_count_samples(x[index]) for index in range(len(x)))
    first_input = keras.tree.flatten(x)[0]
    if hasattr(first_input, "shape"):
        return int(first_input.shape[0])
    # Any other dataset has to be read to its end.
    return sum(_count_samples(batch) for batch in x)


def _to_array(variable: Any) -> Any:
    return np.array(keras.ops.convert_to_numpy(variable))


def _fetch_variables(model: Any) -> None:
    """Bring a model's variables up to date. During an epoch, JAX keeps their values elsewhere."""
    if hasattr(model, "jax_state_sync"):
        model.jax_state_sync()


class _Weights:
    """The weights of a Keras model as named arrays."""

    saving_line = 'model.save("model.keras")'

    def __init__(self, model: Any) -> None:
        self._model = model
        self._variables: dict[str, Any] = {}
        repeats = Counter[str]()
        for variable in model.weights:
            name = variable.path
            # Nested models may repeat a path.
            if repeats[variable.path]:
                name += f"#{repeats[variable.path]}"
            repeats[variable.path] += 1
            self._variables[name] = variable

    def state_dict(self) -> Weights:
        """Return copies of the weights."""
        _fetch_variables(self._model)
        return {name: _to_array(variable) for name, variable in self._variables.items()}

    def load_state_dict(self, weights: Weights) -> None:
        """Assign arrays with the names, shapes and dtypes of `state_dict`."""
        normalizers = [
            layer for layer in self._layers() if isinstance(layer, keras.layers.Normalization)
        ]
        before = _values(normalizers)
        for name, variable in self._variables.items():
            variable.assign(np.array(weights[name]))
        # Normalization layers compute with copies of their variables, which compiled functions hold
        # as constants. If the variables have changed, renew the copies and compile again.
        if _values(normalizers) != before:
            for layer in normalizers:
                layer.finalize_state()
            self._model.make_train_function(force=True)
            self._model.make_test_function(force=True)
            self._model.make_predict_function(force=True)

    def fingerprint(self) -> str:
        """Return a hash of what preprocessing layers keep outside their weights, if anything.

        Sites whose hashes differ would feed different inputs to the same weights.
        """
        tables = []
        for layer in self._layers():
            if hasattr(layer, "get_vocabulary"):
                tables.append(layer.get_vocabulary())
            # These belong to Discretization and Normalization.
            for name in ("bin_boundaries", "input_mean", "input_variance"):
                tables.append(getattr(layer, name, None))  # noqa: PERF401 - reads better
        values = [np.asarray(table).tolist() for table in tables if table is not None]
        return xxh3_128_hexdigest(repr(values).encode()) if values else ""

    def _layers(self) -> list[Any]:
        return list(self._model._flatten_layers())

    def roles(self) -> dict[str, str]:
        """Return the roles of the weights that the optimizer does not train."""
        return {
            name: "statistic"
            for name, variable in self._variables.items()
            if not variable.trainable
        }


def _values(layers: list[Any]) -> list[Any]:
    """Return the weights of layers as lists, which can be compared."""
    values = []
    for layer in layers:
        values += [_to_array(variable).tolist() for variable in layer.weights]
    return values


class _NoEpochsError(Exception):
    """The job has ended without an epoch for this process, as after a restart in the last round."""


class _KerasTraining(Training):
    """Adds the counters and metrics of Keras to the loop."""

    def __init__(self, epochs: _KerasEpochs, *args: Any, **kwargs: Any) -> None:
        self._epochs = epochs
        self._first_rate = _adjustable_rate(epochs.model)
        super().__init__(_Weights(epochs.model), *args, **kwargs)

    def rows_per_step(self) -> int:
        return (self._epochs.adapter.batch_size or 1) * _batches_per_step(self._epochs.model)

    def skip_steps(self, steps: int) -> None:
        super().skip_steps(steps)
        model = self._epochs.model
        self._advance_schedule(steps * _batches_per_step(model) * model.steps_per_execution)

    def _advance_schedule(self, batches: int) -> None:
        """Move the optimizer's learning rate schedule, if it has one, past so many batches."""
        model = self._epochs.model
        optimizer = _optimizer(model)
        if callable(optimizer._learning_rate):
            _fetch_variables(model)
            optimizer._iterations.assign_add(batches)

    def skip_epochs(self, start: int, end: int) -> None:
        self._advance_schedule((end - start) * (self._epochs.adapter.batches_per_epoch or 0))
        self._replay_callbacks(start, end)

    def can_rejoin(self) -> bool:
        """Return False if a callback other than a ``LearningRateScheduler`` sets the rate."""
        callbacks = self._epochs.callbacks
        if any(isinstance(hook, keras.callbacks.ReduceLROnPlateau) for hook in callbacks):
            return False
        has_plan = any(
            isinstance(hook, keras.callbacks.LearningRateScheduler) for hook in callbacks
        )
        return has_plan or _adjustable_rate(self._epochs.model) == self._first_rate

    def catch_up(self) -> None:
        model = self._epochs.model
        position = self.position
        batches = position.step * _batches_per_step(model) * model.steps_per_execution
        self._advance_schedule(batches)
        # An epoch that is resumed has had its callbacks. `skip_epochs` adds those left out.
        self._replay_callbacks(
            0, position.epoch - position.skipped_epochs + position.is_within_epoch
        )

    def _replay_callbacks(self, start: int, end: int) -> None:
        """Let the schedulers see these epochs, since each rate may follow from the one before."""
        for epoch in range(start, end):
            for callback in self._epochs.callbacks:
                if isinstance(callback, keras.callbacks.LearningRateScheduler):
                    callback.on_epoch_begin(epoch)

    def collect(self) -> ScriptSnapshot:
        self._epochs.pass_on_logs()
        return super().collect()


def _batches_per_step(model: Any) -> int:
    """Return the number of batches whose gradients the optimizer accumulates for one step."""
    return int(_optimizer(model).gradient_accumulation_steps or 1)


class _KerasEpochs(keras.callbacks.CallbackList):  # type: ignore[misc]  # Keras is not installed for the type checker
    """Starts and ends the epochs of ``fit`` as the job says.

    It wraps the script's callbacks, which get the job's epoch instead of that of ``fit``.
    """

    def __init__(
        self,
        model: Any,
        adapter: JobAdapter,
        x: Any,
        arguments: dict[str, Any],
        options: dict[str, Any],
    ) -> None:
        super().__init__(
            arguments["callbacks"],
            add_history=True,
            add_progbar=arguments["verbose"] != 0,
            model=model,
            verbose=arguments["verbose"],
            epochs=math.ceil(trainer_job().epochs or arguments["epochs"]),
            steps=adapter.batches_per_epoch,
        )
        self.adapter = adapter
        self._arguments = arguments
        self._options = options
        self._samples = None if adapter.is_stream else _count_samples(x)
        self._loaders = [x] if is_loader(x) else []
        self._initial_rate = InitialSettings({"lr": _adjustable_rate(model)})
        self._unreported_logs: Any = None
        """Keras's latest logs, or None if the job has already got them."""
        self._batches_in_logs = 0
        """How many batches the means in those logs cover."""
        self._reported = (0, 0.0)
        """How many of this epoch's batches the job has got the loss of, and their mean."""

    def on_train_begin(self, logs: Any = None) -> None:
        """Join the job, and wait for the first epoch."""
        super().on_train_begin(logs)
        model = self.model
        # The optimizer's variables are part of the state before the first step.
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        has_validation_data = self._arguments["validation_data"] is not None
        # Give the loop this number only if an epoch can begin at any step, which it then assumes.
        steps_per_epoch = None
        if self.adapter.can_position and self.adapter.batches_per_epoch:
            steps_per_epoch = max(self.adapter.batches_per_epoch // _batches_per_step(model), 1)
        self._training = _KerasTraining(
            self,
            [self, *self._loaders],
            self._schedules(),
            steps_per_epoch,
            self._options,
            samples=self._samples,
            evaluate=self._evaluate if has_validation_data else None,
        )
        self._epochs = iter(self._training)
        self._epoch = next(self._epochs, None)
        # Keras looks at stop_training only after it has trained.
        if self._epoch is None:
            self._end_without_epoch()

    def _end_without_epoch(self) -> None:
        """Leave ``fit`` by an exception, because Keras would otherwise train one more epoch."""
        self.on_train_end({})
        raise _NoEpochsError

    def _schedules(self) -> list[Schedule]:
        """Return the length of the schedule, if a callback or the optimizer has one."""
        has_scheduler = any(
            isinstance(callback, keras.callbacks.LearningRateScheduler)
            for callback in self.callbacks
        )
        if has_scheduler or callable(_optimizer(self.model)._learning_rate):
            return [Schedule("epochs", self._arguments["epochs"], "epoch")]
        return []

    def on_epoch_begin(self, _epoch: int, logs: Any = None) -> None:
        """Announce the job's epoch, and go to its next batch."""
        super().on_epoch_begin(self._epoch, logs)
        self._batches_in_logs = 0
        self._reported = (0, 0.0)
        # Keras cannot run an epoch without a batch, as when a stream was resumed at its end.
        while not self.adapter.begin_epoch(self._training):
            self._training.batches.end()
            self._epoch = next(self._epochs, None)
            if self._epoch is None:
                self._end_without_epoch()
        # The optimizer accumulates gradients across epochs, so go on from its count of batches.
        self._batches_seen = int(_to_array(_optimizer(self.model)._iterations))

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Count the batch, and end the epoch if the data or the job says so."""
        super().on_train_batch_end(batch, logs)
        refuse_stop(self.model.stop_training)
        self._unreported_logs = logs
        self._batches_in_logs += 1
        self._batches_seen += self.model.steps_per_execution
        if self._batches_seen % _batches_per_step(self.model) == 0:
            self._training.batches.note_step()
        # This flag makes Keras leave the epoch. `on_epoch_end` clears it, so that `fit` goes on.
        has_next_batch = self.adapter.end_batch(self._training)
        self.model.stop_training = not has_next_batch

    def on_epoch_end(self, _epoch: int, logs: Any = None) -> None:
        """Wait for the job's next epoch, and end ``fit`` if there is none."""
        self.model.stop_training = False  # `on_train_batch_end` has set it only to end the epoch
        self.adapter.end_epoch()
        super().on_epoch_end(self._epoch, logs)
        refuse_stop(self.model.stop_training)
        self.pass_on_logs()
        self._epoch = next(self._epochs, None)
        self.model.stop_training = self._epoch is None

    def pass_on_logs(self) -> None:
        """Give the job the metrics of the batches since the last call.

        Keras logs means over the epoch so far. Only for the loss can the earlier part be taken out.
        """
        if self._unreported_logs is None:
            return
        metrics = {name: _to_array(value) for name, value in self._unreported_logs.items()}
        metrics = {name: float(value) for name, value in metrics.items() if value.ndim == 0}
        earlier_batches, earlier_mean = self._reported
        self._reported = (self._batches_in_logs, metrics.get("loss", 0.0))
        if "loss" in metrics:
            # Turn both means into sums, to get the mean of the new batches alone.
            new_sum = metrics["loss"] * self._batches_in_logs - earlier_mean * earlier_batches
            metrics["loss"] = new_sum / (self._batches_in_logs - earlier_batches)
        self._training.log(metrics)
        self._unreported_logs = None

    def _local_variables(self) -> list[Any]:
        """Return the optimizer's variables and the states of random layers and of the metrics."""
        _fetch_variables(self.model)
        sent = {id(variable) for variable in self.model.weights}
        seeds = [variable for variable in self.model.variables if id(variable) not in sent]
        return [*self.model.optimizer.variables, *seeds, *self.model.metrics_variables]

    def state_dict(self) -> dict[str, Any]:
        """Return the local variables, the order of the data, and what the callbacks remember."""
        memories = []
        for callback in self.callbacks:
            attributes = vars(callback)
            memories.append({key: attributes[key] for key in _CALLBACK_STATE if key in attributes})
        # Keras creates this generator when something first draws without a seed.
        generator = global_state.get_global_attribute(_GLOBAL_GENERATOR)
        return {
            "generator": None if generator is None else _to_array(generator.state),
            "variables": [_to_array(variable) for variable in self._local_variables()],
            "initial_rate": self._initial_rate.save(),
            "order": self.adapter.order,
            "reported": self._reported,
            "batches_in_logs": self._batches_in_logs,
            "callbacks": memories,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` has returned."""
        for variable, value in zip(self._local_variables(), state["variables"], strict=True):
            variable.assign(np.array(value))
        # The learning rate is one of these variables, but the script may have been edited.
        restored = {"lr": _adjustable_rate(self.model)}
        rate = self._initial_rate.find_edits(state["initial_rate"], restored).get("lr")
        if rate is not None:
            _optimizer(self.model).learning_rate = rate
        if state["generator"] is None:
            global_state.set_global_attribute(_GLOBAL_GENERATOR, None)
        else:
            global_seed_generator().state.assign(np.array(state["generator"]))
        self.adapter.order = state["order"]
        self._reported = state["reported"]
        self._batches_in_logs = state["batches_in_logs"]
        for callback, memory in zip(self.callbacks, state["callbacks"], strict=True):
            vars(callback).update(memory)

    def _evaluate(self) -> Evaluated:
        """Evaluate the model on the validation data that the script has passed to ``fit``."""
        arguments = self._arguments
        x, y, weights = keras.utils.unpack_x_y_sample_weight(arguments["validation_data"])
        batch_size = arguments["validation_batch_size"] or arguments["batch_size"]
        metrics = self.model.evaluate(
            x, y, sample_weight=weights, batch_size=batch_size, verbose=0, return_dict=True
        )
        return Evaluated(_count_samples(x), metrics)


def _write_to_worker_folder(callbacks: list[Any]) -> dict[str, Any]:
    """Redirect the callbacks' files, and return the checkpoints by the paths in the script."""
    checkpoints = {}
    for callback in callbacks:
        if isinstance(callback, keras.callbacks.TensorBoard):
            callback.log_dir = worker_folder(callback.log_dir)
        elif isinstance(callback, keras.callbacks.CSVLogger):
            callback.filename = _worker_file(callback.filename)
            Path(callback.filename).parent.mkdir(parents=True, exist_ok=True)
        elif isinstance(callback, keras.callbacks.ModelCheckpoint):
            checkpoints[str(callback.filepath)] = callback
            callback.filepath = _worker_file(callback.filepath)
    return checkpoints


def _worker_file(file: str) -> str:
    """Return where this worker writes what the script directs to a file."""
    path = Path(file)
    return str(Path(worker_folder(str(path.parent)), path.name))


def _save_global_model(model: Any, checkpoint: Any, path: str) -> None:
    """Put the global model at the path of a ``ModelCheckpoint``, where scripts load it from."""
    # A template such as "{epoch}.keras" names the local models of many epochs.
    if "{" in path:
        return
    worker_file = Path(checkpoint.filepath)
    worker_file.parent.mkdir(parents=True, exist_ok=True)
    if checkpoint.save_weights_only:
        model.save_weights(worker_file)
    else:
        model.save(worker_file)
    # Other workers on this disk may be reading the file, so it is replaced in one step.
    worker_file.replace(path)
