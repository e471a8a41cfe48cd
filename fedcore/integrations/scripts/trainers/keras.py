"""Run one ``fit()`` of a Keras 3 model for the epochs of a job."""

# Keras has no public interface for the counter that orders the data, or for listing nested layers.
# ruff: noqa: SLF001

from __future__ import annotations

import inspect
import math
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import keras
import numpy as np
from keras.src.backend.common import global_state
from keras.src.random.seed_generator import global_seed_generator
from keras.src.trainers.data_adapters import array_slicing, get_data_adapter
from xxhash import xxh3_128_hexdigest

from fedcore.integrations.scripts.script_side.loaders import is_loader, loader_samples
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    NO_LENGTH,
    REPLACES_GLOBAL_MODEL,
    RESUMING,
    Schedule,
    Training,
    job_epochs,
    refuse,
    refuse_stop,
    worker_folder,
)
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_GLOBAL_GENERATOR = "global_seed_generator"
_CALLBACK_STATE = ("best", "wait", "cooldown_counter")
"""The attributes in which Keras's callbacks remember earlier epochs."""


def federate(model: Any, **options: Any) -> None:
    """Make ``model.fit()`` take part in the job. ``options`` are passed to `Training`."""
    fit = model.fit

    def federated_fit(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(fit).bind(*args, **kwargs)
        call.apply_defaults()
        arguments = dict(call.arguments)
        arguments["callbacks"] = arguments["callbacks"] or []
        _check_options(model, arguments)
        checkpoints = _write_to_worker_folder(arguments["callbacks"])
        x, adapter = _take_training_data(arguments)
        epochs = _KerasEpochs(model, adapter, x, arguments, options)
        with suppress(_NoEpochsError):
            fit(adapter, **arguments | {"epochs": sys.maxsize, "callbacks": epochs})
        for path, checkpoint in checkpoints.items():
            _save_global_model(model, checkpoint, path)
        return model.history

    model.fit = federated_fit


def _check_options(model: Any, arguments: dict[str, Any]) -> None:
    refuse(arguments["initial_epoch"], "initial_epoch", RESUMING)
    for callback in arguments["callbacks"]:
        refuse(isinstance(callback, keras.callbacks.BackupAndRestore), "BackupAndRestore", RESUMING)
        refuse(isinstance(callback, keras.callbacks.EarlyStopping), "EarlyStopping", EARLY_STOPPING)
    for name in ("steps_per_epoch", "validation_steps"):
        refuse(
            arguments[name], name, "each epoch must cover the data; remove it, or pass less data"
        )
    refuse(getattr(_optimizer(model), "use_ema", False), "use_ema", REPLACES_GLOBAL_MODEL)


def _optimizer(model: Any) -> Any:
    """Return the optimizer without the wrapper for mixed precision, or None if there is none."""
    optimizer = getattr(model, "optimizer", None)
    return getattr(optimizer, "inner_optimizer", optimizer)


def _take_training_data(arguments: dict[str, Any]) -> tuple[Any, Any]:
    """Remove the training data from the arguments of ``fit``, and return its inputs and adapter.

    ``fit`` would create the adapter itself, but its counter of epochs has to be restored.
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
    refuse(adapter.num_batches is None, "data without a length", NO_LENGTH)
    return x, adapter


def _count_samples(x: Any) -> int:
    """Return the number of samples in arrays, a ``DataLoader``, or a dataset of batches."""
    if hasattr(x, "batch_sampler"):
        return loader_samples(x) or 0
    if isinstance(x, keras.utils.PyDataset):
        return sum(_count_samples(x[index]) for index in range(len(x)))
    first_input = keras.tree.flatten(x)[0]
    if hasattr(first_input, "shape"):
        return int(first_input.shape[0])
    return sum(_count_samples(batch) for batch in x)


def _to_array(variable: Any) -> Any:
    return np.array(keras.ops.convert_to_numpy(variable))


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
        """Return copies of the weights, with the shapes and dtypes of the model's variables."""
        return {name: _to_array(variable) for name, variable in self._variables.items()}

    def load_state_dict(self, weights: Weights) -> None:
        """Assign arrays with the names, shapes and dtypes of `state_dict`."""
        scalers = [
            layer for layer in self._layers() if isinstance(layer, keras.layers.Normalization)
        ]
        before = _values(scalers)
        for name, variable in self._variables.items():
            variable.assign(np.array(weights[name]))
        # The layers compute with copies of their variables, which compiled functions hold as
        # constants.
        if _values(scalers) != before:
            for layer in scalers:
                layer.finalize_state()
            self._model.make_train_function(force=True)
            self._model.make_test_function(force=True)
            self._model.make_predict_function(force=True)

    def fingerprint(self) -> str:
        """Return a hash of what preprocessing layers keep outside their weights, if anything."""
        tables = []
        for layer in self._layers():
            if hasattr(layer, "get_vocabulary"):
                tables.append(layer.get_vocabulary())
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


class _KerasEpochs(keras.callbacks.CallbackList):  # type: ignore[misc]  # Keras is not installed for the type checker
    """Starts and ends the epochs of ``fit`` as the job says.

    It wraps the script's callbacks, which get the job's epoch instead of that of ``fit``.
    """

    def __init__(
        self, model: Any, adapter: Any, x: Any, arguments: dict[str, Any], options: dict[str, Any]
    ) -> None:
        super().__init__(
            arguments["callbacks"],
            add_history=True,
            add_progbar=arguments["verbose"] != 0,
            model=model,
            verbose=arguments["verbose"],
            epochs=math.ceil(job_epochs()),
            steps=adapter.num_batches,
        )
        self._adapter = adapter
        self._arguments = arguments
        self._options = options
        self._samples = _count_samples(x)
        self._loaders = [x] if is_loader(x) else []

    def on_train_begin(self, logs: Any = None) -> None:
        """Join the job, and wait for the first epoch."""
        super().on_train_begin(logs)
        model = self.model
        # The optimizer's variables are part of the state before the first step.
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        has_validation_data = self._arguments["validation_data"] is not None
        self._training = Training(
            _Weights(model),
            [self, *self._loaders],
            self._schedule(),
            samples=self._samples,
            evaluate=self._evaluate if has_validation_data else None,
            **self._options,
        )
        self._training.on_skip = self._skip_epochs
        self._epochs = iter(self._training)
        self._epoch = next(self._epochs, None)
        # Keras looks at stop_training only after it has trained.
        if self._epoch is None:
            self.on_train_end({})
            raise _NoEpochsError

    def _schedule(self) -> Schedule | None:
        has_scheduler = any(
            isinstance(callback, keras.callbacks.LearningRateScheduler)
            for callback in self.callbacks
        )
        if has_scheduler or callable(_optimizer(self.model)._learning_rate):
            return Schedule("epochs", self._arguments["epochs"])
        return None

    def _skip_epochs(self, start: float, end: float) -> None:
        """Move both kinds of learning rate schedule past the epochs that were left out."""
        skipped = range(round(start), round(end))
        optimizer = _optimizer(self.model)
        if callable(optimizer._learning_rate):
            optimizer._iterations.assign_add(len(skipped) * self._adapter.num_batches)
        # A callback may derive each rate from the previous one.
        for epoch in skipped:
            for callback in self.callbacks:
                if isinstance(callback, keras.callbacks.LearningRateScheduler):
                    callback.on_epoch_begin(epoch)

    def on_epoch_begin(self, _epoch: int, logs: Any = None) -> None:
        """Announce the job's epoch."""
        self._is_needed = True
        super().on_epoch_begin(self._epoch, logs)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Report the progress, and end an epoch that is no longer needed."""
        super().on_train_batch_end(batch, logs)
        refuse_stop(self.model.stop_training)
        self._is_needed = self._training.report(min(1.0, (batch + 1) / self._adapter.num_batches))
        self.model.stop_training = not self._is_needed

    def on_epoch_end(self, _epoch: int, logs: Any = None) -> None:
        """Wait for the job's next epoch, and end ``fit`` if there is none."""
        self.model.stop_training = False
        # Keras tells the adapter only of an epoch that has run to its end.
        if not self._is_needed:
            self._adapter.on_epoch_end()
        super().on_epoch_end(self._epoch, logs)
        refuse_stop(self.model.stop_training)
        self._training.log(loss=float(logs["loss"]))
        self._epoch = next(self._epochs, None)
        self.model.stop_training = self._epoch is None

    def _local_variables(self) -> list[Any]:
        """Return the optimizer's variables and the states of random layers."""
        sent = {id(variable) for variable in self.model.weights}
        seeds = [variable for variable in self.model.variables if id(variable) not in sent]
        return [*self.model.optimizer.variables, *seeds]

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
            "order": getattr(self._adapter, "_epoch", 0),
            "callbacks": memories,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` has returned."""
        for variable, value in zip(self._local_variables(), state["variables"], strict=True):
            variable.assign(np.array(value))
        if state["generator"] is None:
            global_state.set_global_attribute(_GLOBAL_GENERATOR, None)
        else:
            global_seed_generator().state.assign(np.array(state["generator"]))
        self._adapter._epoch = state["order"]
        for callback, memory in zip(self.callbacks, state["callbacks"], strict=True):
            vars(callback).update(memory)

    def _evaluate(self) -> Evaluated:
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
