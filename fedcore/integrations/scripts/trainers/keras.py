"""Run one ``fit()`` of a Keras 3 model for the epochs of a job."""

# Keras has no public interface for the counter that orders the data, or for listing nested layers.
# ruff: noqa: SLF001

from __future__ import annotations

import inspect
import math
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import keras
import numpy as np
from keras.src.trainers.data_adapters import array_slicing, get_data_adapter
from xxhash import xxh3_128_hexdigest

from fedcore.integrations.scripts.loaders import is_loader, loader_samples
from fedcore.integrations.scripts.trainers.training import (
    EARLY_STOPPING,
    NO_LENGTH,
    RESUMING,
    Training,
    job_epochs,
    own_folder,
    refuse,
)
from fedcore.tasks import Evaluated

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_CALLBACK_STATE = ("best", "wait", "cooldown_counter")


def federate(model: Any) -> None:
    """Make ``model.fit()`` take part in the job."""
    fit = model.fit

    def federated_fit(*args: Any, **kwargs: Any) -> Any:
        bound = inspect.signature(fit).bind(*args, **kwargs)
        bound.apply_defaults()
        given = dict(bound.arguments)
        _check(model, given)
        data = tuple(given.pop(name) for name in ("x", "y", "sample_weight"))
        if (split := given.pop("validation_split")) and given["validation_data"] is None:
            data, given["validation_data"] = array_slicing.train_validation_split(
                data, validation_split=split
            )
        adapter = get_data_adapter(
            *data,
            batch_size=given["batch_size"],
            shuffle=given["shuffle"],
            class_weight=given.pop("class_weight"),
        )
        refuse(adapter.num_batches is None, "data without a length", NO_LENGTH)
        epochs = _KerasEpochs(model, adapter, data[0], given)
        try:
            return fit(adapter, **{**given, "epochs": sys.maxsize, "callbacks": epochs})
        except _NoEpochsError:
            return model.history

    model.fit = federated_fit


def _check(model: Any, given: dict[str, Any]) -> None:
    def has(kind: type) -> bool:
        return any(isinstance(callback, kind) for callback in given["callbacks"] or ())

    refuse(given["initial_epoch"], "initial_epoch", RESUMING)
    refuse(has(keras.callbacks.BackupAndRestore), "BackupAndRestore", RESUMING)
    refuse(has(keras.callbacks.EarlyStopping), "EarlyStopping", EARLY_STOPPING)
    refuse(
        given["steps_per_epoch"],
        "steps_per_epoch",
        "each epoch must cover the data; remove it, or pass less data",
    )
    refuse(
        given["validation_steps"],
        "validation_steps",
        "remove it, and pass only the validation data that is to be used",
    )
    optimizer = getattr(model, "optimizer", None)
    averages = getattr(getattr(optimizer, "inner_optimizer", optimizer), "use_ema", False)
    refuse(averages, "use_ema", "it would replace the global model with a local one; remove it")


def _samples(x: Any) -> int:
    """Return the number of samples in arrays, a ``DataLoader``, or a dataset of batches."""
    if hasattr(x, "batch_sampler"):
        return loader_samples(x) or 0
    if isinstance(x, keras.utils.PyDataset):
        return sum(_samples(x[index]) for index in range(len(x)))
    first = keras.tree.flatten(x)[0]
    return int(first.shape[0]) if hasattr(first, "shape") else sum(map(_samples, x))


class _Weights:
    """The weights of a Keras model as named arrays."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._variables: dict[str, Any] = {}
        seen = Counter[str]()
        for variable in model.weights:  # nested models may repeat a path
            self._variables[
                variable.path + (f"#{seen[variable.path]}" if seen[variable.path] else "")
            ] = variable
            seen[variable.path] += 1

    def state_dict(self) -> Weights:
        """Return copies of the weights, with the shapes and dtypes of the model's variables."""
        return {
            name: np.array(keras.ops.convert_to_numpy(variable))
            for name, variable in self._variables.items()
        }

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
            for make in (
                self._model.make_train_function,
                self._model.make_test_function,
                self._model.make_predict_function,
            ):
                make(force=True)

    def fingerprint(self) -> str:
        """Return a hash of what preprocessing layers keep outside their weights, or an empty string
        if there is nothing.
        """
        tables = [
            layer.get_vocabulary() for layer in self._layers() if hasattr(layer, "get_vocabulary")
        ]
        tables += [
            getattr(layer, name, None)
            for layer in self._layers()
            for name in ("bin_boundaries", "input_mean", "input_variance")
        ]
        known = [np.asarray(table).tolist() for table in tables if table is not None]
        return xxh3_128_hexdigest(repr(known).encode()) if known else ""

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
    return [
        keras.ops.convert_to_numpy(variable).tolist()
        for layer in layers
        for variable in layer.weights
    ]


class _NoEpochsError(Exception):
    """The job has ended without an epoch for this process, as for a worker that only evaluates."""


class _KerasEpochs(keras.callbacks.CallbackList):  # type: ignore[misc]  # Keras is not installed for the type checker
    """Starts and ends the epochs of ``fit`` as the job says, and tells the script's callbacks the
    job's epoch.
    """

    def __init__(self, model: Any, adapter: Any, x: Any, given: dict[str, Any]) -> None:
        for callback in given["callbacks"] or ():
            if isinstance(callback, keras.callbacks.ModelCheckpoint):
                _refuse_loading(model, Path(callback.filepath))
            _write_to_own_folder(callback)
        super().__init__(
            given["callbacks"],
            add_history=True,
            add_progbar=given["verbose"] != 0,
            model=model,
            verbose=given["verbose"],
            epochs=math.ceil(job_epochs()),
            steps=adapter.num_batches,
        )
        self._adapter, self._samples, self._given = adapter, _samples(x), given
        self._loaders = [x] if is_loader(x) else []
        self._stopped = False

    def on_train_begin(self, logs: Any = None) -> None:
        super().on_train_begin(logs)
        model = self.model
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        rate = getattr(model.optimizer, "inner_optimizer", model.optimizer)._learning_rate
        scheduled = callable(rate) or any(
            isinstance(callback, keras.callbacks.LearningRateScheduler)
            for callback in self.callbacks
        )
        self._training = Training(
            _Weights(model),
            [self, *self._loaders],
            samples=self._samples,
            schedule=("epochs", self._given["epochs"]) if scheduled else None,
            evaluate=None if self._given["validation_data"] is None else self._evaluate,
        )
        self._epochs = iter(self._training)
        self._epoch = next(self._epochs, None)
        if self._epoch is None:
            self.on_train_end({})
            raise _NoEpochsError

    def on_epoch_begin(self, _epoch: int, logs: Any = None) -> None:
        self._stopped = False
        super().on_epoch_begin(self._epoch, logs)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        super().on_train_batch_end(batch, logs)
        refuse(self.model.stop_training, "a callback that stops training", EARLY_STOPPING)
        if not self._training.report(min(1.0, (batch + 1) / self._adapter.num_batches)):
            self.model.stop_training = self._stopped = True

    def on_epoch_end(self, _epoch: int, logs: Any = None) -> None:
        self.model.stop_training = False
        if self._stopped:
            self._adapter.on_epoch_end()
        super().on_epoch_end(self._epoch, logs)
        refuse(self.model.stop_training, "a callback that stops training", EARLY_STOPPING)
        self._training.log(loss=float(logs["loss"]))
        self._epoch = next(self._epochs, None)
        self.model.stop_training = self._epoch is None

    def _local_variables(self) -> list[Any]:
        """Return the optimizer's variables and the states of random layers."""
        shared = {id(variable) for variable in self.model.weights}
        return [
            *self.model.optimizer.variables,
            *(variable for variable in self.model.variables if id(variable) not in shared),
        ]

    def state_dict(self) -> dict[str, Any]:
        return {
            "variables": [
                np.array(keras.ops.convert_to_numpy(variable))
                for variable in self._local_variables()
            ],
            "order": getattr(self._adapter, "_epoch", 0),
            "callbacks": [
                {name: vars(callback)[name] for name in _CALLBACK_STATE if name in vars(callback)}
                for callback in self.callbacks
            ],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for variable, value in zip(self._local_variables(), state["variables"], strict=True):
            variable.assign(np.array(value))
        self._adapter._epoch = state["order"]
        for callback, values in zip(self.callbacks, state["callbacks"], strict=True):
            vars(callback).update(values)

    def _evaluate(self) -> Evaluated:
        x, y, weights = keras.utils.unpack_x_y_sample_weight(self._given["validation_data"])
        size = self._given["validation_batch_size"] or self._given["batch_size"]
        return Evaluated(
            _samples(x),
            self.model.evaluate(
                x, y, sample_weight=weights, batch_size=size, verbose=0, return_dict=True
            ),
        )


def _refuse_loading(model: Any, checkpoint: Path) -> None:
    """Keep the script from loading a local model after ``fit``, or an old file if this worker's
    checkpoints go to a subfolder.
    """
    load_weights = model.load_weights

    def checked(filepath: Any, *args: Any, **kwargs: Any) -> Any:
        advice = (
            "it holds a local model; after fit, the model has the final global weights, and the "
            "job keeps the best ones"
        )
        refuse(
            Path(filepath).absolute() == checkpoint.absolute(),
            "load_weights with the file of a ModelCheckpoint",
            advice,
        )
        return load_weights(filepath, *args, **kwargs)

    model.load_weights = checked


def _write_to_own_folder(callback: Any) -> None:
    if isinstance(callback, keras.callbacks.TensorBoard):
        callback.log_dir = own_folder(callback.log_dir)
    for kind, attribute in (
        (keras.callbacks.ModelCheckpoint, "filepath"),
        (keras.callbacks.CSVLogger, "filename"),
    ):
        if isinstance(callback, kind):
            path = Path(getattr(callback, attribute))
            folder = Path(own_folder(str(path.parent)))
            # A checkpoint creates its own folder, whose name may be a template.
            if kind is keras.callbacks.CSVLogger:
                folder.mkdir(parents=True, exist_ok=True)
            setattr(callback, attribute, str(folder / path.name))
