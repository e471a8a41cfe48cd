"""Check a strategy's `Request` or `Done`, and turn it into the next version of the global model.

The version has the weights. A request other than plain training adds its extra arrays, and the
description of the call as one more tensor (`fedcore.aggregation.tensors.request`).
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, get_args

import numpy as np

from fedcore._util.text import first_names
from fedcore.aggregation.tensors.dtypes import CODES, DTYPES
from fedcore.aggregation.tensors.request import (
    ADDITIVE,
    EXTRA,
    REQUEST,
    RESERVED,
    Call,
    Reduction,
    ReplyTensor,
    RequestFile,
    model_signature,
)
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.conflicts import OTHER_REPLIES
from fedcore.protocol.strategy import RoundNotes
from fedcore.strategy.errors import StrategyMistakeError
from fedcore.strategy.strategy import Request

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore.protocol.strategy import StepOrder
    from fedcore.strategy.strategy import Done
    from fedcore.tasks.task import Weights

_MAX_MESSAGE_CHARS = 400
_NAMES_IN_MESSAGE = 5


@dataclass(frozen=True, slots=True)
class NextVersion:
    """An encoded request or final model."""

    file: WeightsFile
    notes: RoundNotes
    weights: Weights
    """The strategy's own arrays, from which the file was made."""


def encode_request(
    request: object,
    order: StepOrder,
    previous: WeightsFile | None,
    spare: bytearray | None,
    *,
    needs_each_reply: bool,
) -> NextVersion:
    """Encode what a strategy's ``request`` has returned, in the buffer ``spare`` if possible.

    ``previous`` is the current version, whose roles and bfloat16 dtypes are inherited.

    ``order.refused_requests`` maps each feature of requests that this job does not allow to the
    message that says why.

    Raises
    ------
    StrategyMistakeError, WeightsMismatchError
        The request is invalid, or the job does not allow it.
    """
    if not isinstance(request, Request):
        raise StrategyMistakeError(f"request() returned a {type(request).__name__}, not a Request")
    # 1. Check the arrays, and work out what the clients must reply and how the round runs.
    weights = _as_arrays(request.weights, "weights")
    extra = _as_arrays(request.extra, "extra")
    tensors = _model_to_store(weights, previous)
    reply = _describe_reply(request, tensors)
    notes = _plan_round(request, reply, order, needs_each_reply=needs_each_reply)

    # 2. Describe the call in additional tensors. Plain training, in which clients call ``train``
    # with only the model and return a model, needs no description, so its file is the same as in a
    # job without a strategy.
    is_plain_training = (
        request.method == "train"
        and not extra
        and not request.config
        and not notes.needs_all
        and len(tensors) > 0
        and reply == _describe_reply(Request(), tensors)  # the reply of a default request
    )
    call_tensors: Weights = {}
    if not is_plain_training:
        config = _as_json_values(request.config)
        # The baselines repeat every round after the job, and need the same config for that.
        if order.has_baselines:
            notes = replace(notes, config=json.dumps(config))
        call = Call(method=request.method, config=config, reply=reply, needs_all=notes.needs_all)
        call_tensors = _encode_call(call, extra)

    # 3. Write the file, and check that the job allows what the request uses.
    file = _write_version(tensors, call_tensors, previous, spare)
    if order.refused_requests:
        _check_options(file, order.refused_requests)
    # A job that sends deltas refuses `OTHER_REPLIES`: a delta and its residual need the same
    # tensors in every round. The first request is exempt, because its previous version holds the
    # initial weights, which the strategy may replace with any others.
    refusal = order.refused_requests.get(str(OTHER_REPLIES))
    is_first_request = order.round == 0
    if refusal is not None and previous is not None and not is_first_request:
        _check_same_tensors(file, previous, refusal)
    return NextVersion(file, notes, weights)


def encode_final_model(
    done: Done, previous: WeightsFile | None, spare: bytearray | None
) -> NextVersion:
    """Encode a strategy's result. Arguments and errors are those of `encode_request`."""
    weights = _as_arrays(done.weights, "weights")
    tensors = _model_to_store(weights, previous)
    message = str(done.message)[:_MAX_MESSAGE_CHARS]
    notes = RoundNotes(evaluate=bool(done.evaluate and weights), done=message)
    call_tensors: Weights = {}
    if not weights:
        # A version needs at least one tensor, so it gets a request that asks for nothing.
        reply = {"empty": ReplyTensor(dtype="BOOL", shape=(0,), reduce="each")}
        call = Call(method="train", config={}, reply=reply, needs_all=notes.needs_all)
        call_tensors = _encode_call(call, extra={})
    return NextVersion(_write_version(tensors, call_tensors, previous, spare), notes, weights)


# -- the arrays ------------------------------------------------------------------------------------


def _as_arrays(values: Any, field: str) -> Weights:
    """Return the values in a field of a request as numpy arrays that a file can hold."""
    if not isinstance(values, Mapping):
        raise StrategyMistakeError(
            f"{field} must be a dict of arrays by name, not a {type(values).__name__}"
        )
    arrays = {}
    for name, value in values.items():
        if not isinstance(name, str) or not name or name.startswith((RESERVED, "__metadata__")):
            raise StrategyMistakeError(
                f'{field} has the name {name!r}; use strings that do not begin with "{RESERVED}"'
            )
        try:
            array = np.asarray(value)
        except (ValueError, TypeError, RuntimeError):
            raise StrategyMistakeError(
                f"{field}[{name!r}] is a {type(value).__name__} that is not an array"
            ) from None
        if array.dtype not in CODES:
            raise StrategyMistakeError(
                f"{field}[{name!r}] has the dtype {array.dtype}; use floats, integers or bool"
            )
        arrays[name] = array
    return arrays


def _model_to_store(weights: Weights, previous: WeightsFile | None) -> Weights:
    """Check that the trained weights are finite, and return all in the dtypes of the file."""
    roles = _inherited_roles(weights, previous)
    for name, array in weights.items():
        is_trained = name not in roles  # statistics and constants may be infinite
        if is_trained and not _is_finite(array):
            raise StrategyMistakeError(f"weights[{name!r}] is not finite")

    tensors = dict(weights)
    if previous is not None:
        # Strategies get bfloat16 tensors as float32, like tasks, so those are converted back.
        layout = previous.layout
        for name, array in weights.items():
            if name in layout.indices and layout.tensor(name).dtype == "BF16":
                tensors[name] = array.astype(DTYPES["BF16"].numpy)
    return tensors


def _is_finite(array: NDArray[Any]) -> bool:
    if array.dtype.kind != "f" or array.size == 0:
        return True
    # Unlike ``np.isfinite``, this allocates no second array.
    return math.isfinite(array.min()) and math.isfinite(array.max())


def _inherited_roles(weights: Weights, previous: WeightsFile | None) -> dict[str, str]:
    """Return the roles that these weights have in the previous version."""
    if previous is None or previous.layout.roles is None:
        return {}
    return {name: role for name, role in previous.layout.roles.items() if name in weights}


def _encode_call(call: Call, extra: Weights) -> Weights:
    """Return the tensors that a call and its extra arrays add to a version."""
    tensors = {EXTRA + name: array for name, array in extra.items()}
    tensors[REQUEST] = np.frombuffer(call.model_dump_json().encode(), np.uint8)
    return tensors


def _write_version(
    model: Weights, call_tensors: Weights, previous: WeightsFile | None, spare: bytearray | None
) -> WeightsFile:
    roles = _inherited_roles(model, previous) | dict.fromkeys(call_tensors, "constant")
    # A file that declares no roles differs from one that declares an empty table of them.
    had_roles = previous is not None and previous.layout.roles is not None
    declared_roles = roles if roles or had_roles else None
    return WeightsFile.encode(model | call_tensors, declared_roles, spare)


# -- the call --------------------------------------------------------------------------------------


def _as_json_values(config: Mapping[str, Any]) -> Any:
    """Return a request's config as the clients will get it, with lists in place of arrays."""
    try:
        return json.loads(json.dumps(dict(config), allow_nan=False, default=_numpy_to_json))
    except (TypeError, ValueError) as error:
        raise StrategyMistakeError(f"config must consist of JSON values: {error}") from None


def _numpy_to_json(value: Any) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    raise TypeError(f"it has a {type(value).__name__}")


def _describe_reply(request: Request, weights: Weights) -> dict[str, ReplyTensor]:
    """Return the dtype, shape and reduction of each array that the clients must return."""
    examples = weights if request.reply is None else _as_arrays(request.reply, "reply")
    if not examples:
        raise StrategyMistakeError(
            "the clients would have nothing to return; pass weights, or describe their reply with "
            "reply="
        )
    if isinstance(request.reduce, str):
        reductions = dict.fromkeys(examples, request.reduce)
    else:
        reductions = dict(request.reduce)
    if reductions.keys() != examples.keys():
        names = sorted(map(str, reductions.keys() ^ examples.keys()))
        raise StrategyMistakeError(f"reduce and the reply differ in the names {', '.join(names)}")
    return {
        name: _describe_tensor(name, example, reductions[name])
        for name, example in examples.items()
    }


def _describe_tensor(name: str, example: NDArray[Any], reduction: Any) -> ReplyTensor:
    if reduction not in get_args(Reduction):
        raise StrategyMistakeError(
            f"unknown reduction {reduction!r}; use one of {', '.join(get_args(Reduction))}"
        )
    if reduction == "concat" and example.ndim == 0:
        raise StrategyMistakeError(f"{name} is a scalar, which cannot be concatenated; use each")
    dtype = CODES[example.dtype]
    if reduction == "sum":  # a sum could overflow the dtype of its terms
        is_integer = example.dtype.kind in "biu"
        dtype = "I64" if is_integer else "F64"
    return ReplyTensor(dtype=dtype, shape=example.shape, reduce=reduction)


def _plan_round(
    request: Request, reply: Mapping[str, ReplyTensor], order: StepOrder, *, needs_each_reply: bool
) -> RoundNotes:
    """Check that a request can be carried out, and return what the coordinator needs to know."""
    if request.method not in order.methods:
        raise StrategyMistakeError(
            f"the method {request.method!r} is not in spec.strategy.methods, which the sites "
            "approve; add it"
        )
    reductions = {tensor.reduce for tensor in reply.values()}
    not_additive = sorted(reductions - ADDITIVE)
    uses_single_replies = bool(not_additive) or request.clients is not None
    if uses_single_replies and not needs_each_reply:
        feature = ", ".join(not_additive) or "clients="
        raise StrategyMistakeError(
            f"{feature} needs each reply; set needs_each_reply = True in the strategy's class"
        )
    if "concat" in reductions and len(reductions) > 1:
        raise StrategyMistakeError("concat cannot be combined with other reductions in one request")

    clients = None
    if request.clients is not None:
        clients = _check_clients(request.clients, order.client_count)
    # Fill in the defaults of the options that the request leaves at None.
    evaluate = request.evaluate
    if evaluate is None:
        evaluate = request.method == "train"
    is_quorum_enough = request.partial
    if is_quorum_enough is None:
        # A mean of some clients estimates that of all, but their sum does not.
        is_quorum_enough = "sum" not in reductions
    return RoundNotes(
        method=request.method,
        # A request without weights has no model to evaluate.
        evaluate=bool(evaluate and request.weights),
        clients=clients,
        # A request that selects some clients never needs all clients of the job.
        needs_all=clients is None and not is_quorum_enough,
    )


def _check_clients(clients: Sequence[int], client_count: int) -> list[int]:
    """Return the indexes of the clients that a request names, in ascending order."""
    indexes = sorted(map(int, clients))
    are_distinct = len(set(indexes)) == len(indexes)
    all_exist = all(0 <= index < client_count for index in indexes)
    if not (indexes and are_distinct and all_exist):
        raise StrategyMistakeError(
            f"clients must be distinct indexes from 0 to {client_count - 1}, and at least one"
        )
    return indexes


# -- what the job's options rule out ---------------------------------------------------------------


def _check_options(file: WeightsFile, refusals: Mapping[str, str]) -> None:
    """Raise `StrategyMistakeError` if the request in a file uses an option that is refused."""
    request = RequestFile.read(file)
    if request is None:
        return
    for option in request.options:
        if str(option) in refusals:
            raise StrategyMistakeError(refusals[str(option)])


def _check_same_tensors(file: WeightsFile, previous: WeightsFile, refusal: str) -> None:
    """Raise `StrategyMistakeError` if the models differ in a name, dtype or shape."""
    differences = model_signature(file.layout).items() ^ model_signature(previous.layout).items()
    if differences:
        names = sorted({name for name, _ in differences})
        raise StrategyMistakeError(
            "the weights differ from the previous round's in the name, dtype or shape of "
            f"{first_names(names, _NAMES_IN_MESSAGE)}; {refusal}"
        )
