"""The methods of a task that a strategy may call."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MethodType
from typing import Any, TypeVar, cast

from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.task import Trained, Weights, Work

_Method = TypeVar("_Method", bound=Callable[..., Any])
_MARK = "_fedcore_client_method"
_IN_PLACE_VARIANTS: dict[Callable[..., Any], Callable[..., Any]] = {}


def client_method(method: _Method) -> _Method:
    """Let strategies call a method of a task.

    Apart from ``train``, a coordinator can call no other method for a strategy.

    Parameters
    ----------
    method : callable (self, weights, work)
        Takes the arguments of `Task.train`. It returns a dict of arrays with the names, shapes and
        dtypes that the request describes, or a `Trained` with such a dict. It may raise
        `DeclinedError`.

    Returns
    -------
    callable
        The same method.

    Examples
    --------
    >>> from fedcore.tasks import client_method
    >>> import numpy as np
    >>> class Site:
    ...     def samples(self):
    ...         return 3
    ...
    ...     @client_method
    ...     def count(self, weights, work):
    ...         return {"rows": np.array([self.samples()])}
    """
    setattr(method, _MARK, True)
    return method


def in_place_variant_of(method: Callable[..., Any]) -> Callable[[_Method], _Method]:
    """Declare that the decorated method does what ``method`` does, but overwrites its weights."""

    def register(variant: _Method) -> _Method:
        _IN_PLACE_VARIANTS[method] = variant
        return variant

    return register


def prefer_in_place(method: _Method) -> _Method:
    """Return the in-place variant of a bound method, or else the method itself.

    This saves a copy of the model for a caller that does not use the weights again. A method that
    overrides or wraps another has no variant, because it may read the weights after training.
    """
    if not isinstance(method, MethodType):
        return method
    function = _IN_PLACE_VARIANTS.get(method.__func__, method.__func__)
    return cast("_Method", MethodType(function, method.__self__))


def find_methods(task: object) -> Mapping[str, Callable[[Weights, Work], Any]]:
    """Return the methods that a strategy may call."""
    # The stand-in for a task in another process lists them itself.
    if hasattr(task, "fedcore_methods"):
        return dict(task.fedcore_methods)
    names = {"train"} if hasattr(task, "train") else set()
    for task_class in type(task).__mro__:
        for name, attribute in vars(task_class).items():
            if getattr(attribute, _MARK, False) is True:
                names.add(name)
    return {name: getattr(task, name) for name in sorted(names)}


def call_method(
    task: object, name: str, weights: Weights, work: Work, samples: int | None
) -> Trained:
    """Call ``train`` or a marked method.

    The arrays may be overwritten. If the method returns a plain dict, it is wrapped in a `Trained`
    with the weight ``samples``.

    Raises
    ------
    TaskSetupError
        The task has no such method, or the weight of its reply is unknown.
    """
    # The name comes from the coordinator, which must not reach any other attribute.
    methods = find_methods(task)
    if name not in methods:
        if name == "train":
            raise TaskSetupError("the task has no method train()")
        raise TaskSetupError(
            f"the task has no method {name}() that is marked with @fedcore.tasks.client_method"
        )

    method = prefer_in_place(methods[name])
    result = method(weights, work)
    if not isinstance(result, Mapping):
        return cast("Trained", result)
    if samples is None:
        raise TaskSetupError(
            f"{name}() must return Trained(arrays, samples), because samples() returned None"
        )
    return Trained(dict(result), samples)
