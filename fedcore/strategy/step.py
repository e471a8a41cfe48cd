"""One step of a strategy: from the replies of a round to the next request.

It depends on nothing but its arguments.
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
from fedcore.aggregation.tensors.errors import WeightsMismatchError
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
    model_tensors,
)
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.conflicts import EACH_REPLY, OTHER_REPLIES
from fedcore.protocol.messages import MAX_METRICS
from fedcore.protocol.strategy import FILE_NAME, RoundNotes, StepOrder
from fedcore.strategy.errors import StrategyMistakeError
from fedcore.strategy.library import Chain
from fedcore.strategy.state import StateSnapshot, decode_original_state, decode_state, encode_state
from fedcore.strategy.strategy import Done, Replies, Request, Strategy, StrategyContext
from fedcore.tasks.seeds import SeedSecret, seeded

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore.tasks.task import Weights


@dataclass(frozen=True, slots=True)
class StepResult:
    """What a step produces."""

    notes: RoundNotes
    version: WeightsFile
    """The next request, or the final model."""
    state: WeightsFile
    files: dict[str, bytes]


def create_strategy(
    entrypoint: Callable[[StrategyContext], Strategy], order: StepOrder, data_dir: Path | None
) -> Strategy:
    """Create the strategy, and check that the job allows what it declares.

    Raises
    ------
    StrategyMistakeError
        It is no `Strategy`, or needs each reply in a job that cannot provide them.
    """
    context = StrategyContext(
        order.parameters,
        order.task_parameters,
        order.seed,
        order.rounds,
        order.client_count,
        data_dir,
    )
    strategy: object = entrypoint(context)
    if not isinstance(strategy, Strategy):
        raise StrategyMistakeError(
            f"the entrypoint returned a {type(strategy).__name__}, not a fedcore.strategy.Strategy",
            entrypoint,
        )
    if strategy.needs_each_reply and (refusal := order.refused_requests.get(str(EACH_REPLY))):
        raise StrategyMistakeError(refusal, entrypoint)
    # A subclass may have skipped the constructor.
    strategy.context = getattr(strategy, "context", context)
    return strategy


def take_step(
    entrypoint: Callable[[StrategyContext], Strategy],
    order: StepOrder,
    version: WeightsFile | None,
    state_file: WeightsFile | None = None,
    replies: Sequence[WeightsFile] = (),
    data_dir: Path | None = None,
    spare: bytearray | None = None,
) -> StepResult:
    """Call ``start`` in round 0 and ``update`` afterwards, and then ``request``.

    ``version`` has the initial weights, or the request of the round. ``replies`` has their
    aggregate, then each one if that is needed. The new version may be written to ``spare``. With
    ``order.renews_request``, the files are the result of this round's step, and only ``request`` is
    called.

    Raises
    ------
    StrategyMistakeError
        A method has returned something that cannot be used. Errors of the strategy itself pass
        through.
    """
    secret = (
        SeedSecret(lambda: order.seed_secret, always=order.has_sites) if order.seed_secret else None
    )
    own_metrics = [sorted(one.items()) for one in order.client_metrics]
    answered = (
        order.samples,
        order.count,
        order.clients,
        order.client_samples,
        sorted(order.metrics.items()),
        own_metrics,
    )
    files = [file.body for file in (version, state_file, *replies) if file is not None]
    # It must not draw the numbers that ``update`` has drawn.
    kind = "renewed request" if order.renews_request else "strategy"
    with seeded(kind, order.seed, order.round, secret=secret, inputs=[answered, *files]):
        return _take_step(entrypoint, order, version, state_file, replies, data_dir, spare)


def _take_step(
    entrypoint: Callable[[StrategyContext], Strategy],
    order: StepOrder,
    version: WeightsFile | None,
    state_file: WeightsFile | None,
    replies: Sequence[WeightsFile],
    data_dir: Path | None,
    spare: bytearray | None,
) -> StepResult:
    strategy = create_strategy(entrypoint, order, data_dir)
    model = {} if version is None else model_tensors(version.tensors())
    roles = {} if version is None else version.layout.roles or {}
    strategy.context.roles.update(
        {name: str(role) for name, role in roles.items() if name in model}
    )
    if state_file is None:
        method, state = strategy.start, strategy.start(model)
    elif order.renews_request:
        method, state = strategy.request, decode_original_state(state_file, model)  # type: ignore[assignment]
        strategy.context.metrics.update(order.metrics)
    else:
        assert version is not None
        clients = order.clients or None, order.client_samples or None
        reduced = Replies(
            _reduce(version, replies),
            order.samples,
            order.count,
            *clients,
            order.metrics,
            order.client_metrics or None,
        )
        method, state = strategy.update, strategy.update(decode_state(state_file, model), reduced)  # type: ignore[assignment]
    method = _innermost(method, "update")
    if state is None:
        raise StrategyMistakeError(
            f"{method.__name__}() returned None; return the state, or Done", method
        )
    if order.round >= order.rounds and not isinstance(state, Done):
        state = strategy.finish(state) or state
    is_done = isinstance(state, Done)
    snapshot = None if is_done else StateSnapshot(state)
    request = (
        Request(weights=state.weights, evaluate=state.evaluate)
        if is_done
        else strategy.request(state, order.round + 1)
    )
    try:
        weights, notes, file = _encode_request(
            request,
            order,
            version,
            spare,
            needs_each_reply=strategy.needs_each_reply,
            is_done=is_done,
        )
        if order.refused_requests and not is_done:
            _check_options(file, version if order.round else None, order.refused_requests)
    except (StrategyMistakeError, WeightsMismatchError) as error:
        if is_done:
            raise StrategyMistakeError(str(error), method) from None
        # The global model after a round is stored as the weights of the next request.
        lost = f", so the result of round {order.round} is not saved" if order.round else ""
        problem = f"the request for round {order.round + 1} cannot be used{lost}: {error}"
        raise StrategyMistakeError(problem, _innermost(strategy.request, "request")) from None
    try:
        exact = {
            name: array
            for name, array in weights.items()
            if file.layout.tensor(name).dtype != "BF16"
        }
        stored = encode_state(None if is_done else state, exact, snapshot)
        notes = replace(
            notes,
            metrics=_check_metrics(strategy.context.metrics),
            done=str(state.message)[:400] if is_done else None,
        )
        return StepResult(notes, file, stored, _check_files(strategy.context.files))
    except StrategyMistakeError as error:
        raise StrategyMistakeError(str(error), method) from None


def _innermost(method: Any, role: str) -> Any:
    """Return the method of a stage if this is the method of a chain."""
    while isinstance(owner := getattr(method, "__self__", None), Chain) and role in owner.called:
        method = owner.called[role]
    return method


def _reduce(version: WeightsFile, replies: Sequence[WeightsFile]) -> Weights:
    request = RequestFile.read(version)
    if request is None or request.call.is_additive:
        return replies[0].tensors()
    own, reduced = [file.tensors() for file in replies[1:]], replies[0].tensors()
    functions: dict[str, Any] = {
        "min": np.minimum.reduce,
        "max": np.maximum.reduce,
        "concat": np.concatenate,
        "each": np.stack,
    }
    return {
        name: reduced[name]
        if one.reduce in ADDITIVE
        else np.asarray(functions[one.reduce]([tensors[name] for tensors in own]))
        for name, one in request.call.reply.items()
    }


def _arrays(given: Any, what: str, *, finite: bool = False) -> Weights:
    if not isinstance(given, Mapping):
        raise StrategyMistakeError(
            f"{what} must be a dict of arrays by name, not a {type(given).__name__}"
        )
    arrays = {}
    for name, value in given.items():
        if not isinstance(name, str) or not name or name.startswith((RESERVED, "__metadata__")):
            raise StrategyMistakeError(
                f'{what} has the name {name!r}; use strings that do not begin with "{RESERVED}"'
            )
        try:
            array = arrays[name] = np.asarray(value)
        except (ValueError, TypeError, RuntimeError):
            raise StrategyMistakeError(
                f"{what}[{name!r}] is a {type(value).__name__} that is not an array"
            ) from None
        if array.dtype not in CODES:
            raise StrategyMistakeError(
                f"{what}[{name!r}] has the dtype {array.dtype}; use floats, integers or bool"
            )
        if (
            finite
            and array.dtype.kind == "f"
            and array.size
            and not (math.isfinite(array.min()) and math.isfinite(array.max()))
        ):
            raise StrategyMistakeError(f"{what}[{name!r}] is not finite")
    return arrays


def _encode_request(
    request: object,
    order: StepOrder,
    previous: WeightsFile | None,
    spare: bytearray | None,
    *,
    needs_each_reply: bool,
    is_done: bool,
) -> tuple[Weights, RoundNotes, WeightsFile]:
    if not isinstance(request, Request):
        raise StrategyMistakeError(f"request() returned a {type(request).__name__}, not a Request")
    weights, extra = _arrays(request.weights, "weights"), _arrays(request.extra, "extra")
    before = None if previous is None else previous.layout
    roles: dict[str, str] = {
        name: role for name, role in ((before and before.roles) or {}).items() if name in weights
    }
    _arrays(
        {name: array for name, array in weights.items() if name not in roles},
        "weights",
        finite=True,
    )
    # Strategies get bfloat16 tensors as float32, like tasks.
    halved = {
        name
        for name in weights
        if before and name in before.indices and before.tensor(name).dtype == "BF16"
    }
    tensors = {
        name: array.astype(DTYPES["BF16"].numpy) if name in halved else array
        for name, array in weights.items()
    }
    if is_done:
        reply = {} if weights else {"empty": ReplyTensor(dtype="BOOL", shape=(0,), reduce="each")}
        notes = RoundNotes(evaluate=bool(request.evaluate and weights))
    else:
        reply = _describe_reply(request, tensors)
        notes = _take_notes(request, reply, order, needs_each_reply=needs_each_reply)
        is_plain = request.method == "train" and not (extra or request.config or notes.needs_all)
        reply = {} if is_plain and reply == _describe_reply(Request(), tensors or None) else reply
    if reply:
        try:
            config = json.loads(json.dumps(dict(request.config), allow_nan=False, default=_as_json))
        except (TypeError, ValueError) as error:
            raise StrategyMistakeError(f"config must consist of JSON values: {error}") from None
        notes = replace(notes, config=json.dumps(config)) if order.has_baselines else notes
        call = Call(method=request.method, config=config, reply=reply, needs_all=notes.needs_all)
        added = {EXTRA + name: array for name, array in extra.items()} | {
            REQUEST: np.frombuffer(call.model_dump_json().encode(), np.uint8)
        }
        tensors, roles = tensors | added, roles | dict.fromkeys(added, "constant")
    return (
        weights,
        notes,
        WeightsFile.encode(
            tensors, roles if roles or (before and before.roles is not None) else None, spare
        ),
    )


def _check_options(
    file: WeightsFile, previous: WeightsFile | None, refused: Mapping[str, str]
) -> None:
    """Raise `StrategyMistakeError` if the job's options rule out the request in ``file``, which
    follows that in ``previous``.
    """
    request = RequestFile.read(file)
    for option in () if request is None else request.options:
        if str(option) in refused:
            raise StrategyMistakeError(refused[str(option)])
    # Deltas and their residuals need the same tensors in each round.
    if previous is not None and str(OTHER_REPLIES) in refused:
        changed = {
            name
            for name, _ in model_signature(file.layout).items()
            ^ model_signature(previous.layout).items()
        }
        if changed:
            problem = (
                "the weights differ from the previous round's in the name, dtype or shape of "
                f"{first_names(sorted(changed), 5)}"
            )
            raise StrategyMistakeError(f"{problem}; {refused[str(OTHER_REPLIES)]}")


def _as_json(value: Any) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    raise TypeError(f"it has a {type(value).__name__}")


def _describe_reply(request: Request, weights: Weights | None) -> dict[str, ReplyTensor]:
    if weights is None:
        return {}
    like = weights if request.reply is None else _arrays(request.reply, "reply")
    if not like:
        raise StrategyMistakeError(
            "the clients would have nothing to return; pass weights, or describe their reply with "
            "reply="
        )
    reductions = (
        dict.fromkeys(like, request.reduce)
        if isinstance(request.reduce, str)
        else dict(request.reduce)
    )
    if reductions.keys() != like.keys():
        raise StrategyMistakeError(
            "reduce and the reply differ in the names "
            f"{', '.join(sorted(map(str, reductions.keys() ^ like.keys())))}"
        )
    described = {}
    for name, array in like.items():
        reduction: Any = reductions[name]
        if reduction not in get_args(Reduction):
            raise StrategyMistakeError(
                f"unknown reduction {reduction!r}; use one of {', '.join(get_args(Reduction))}"
            )
        if reduction == "concat" and not array.ndim:
            raise StrategyMistakeError(
                f"{name} is a scalar, which cannot be concatenated; use each"
            )
        dtype = (
            ("I64" if array.dtype.kind in "biu" else "F64")
            if reduction == "sum"
            else CODES[array.dtype]
        )
        described[name] = ReplyTensor(dtype=dtype, shape=array.shape, reduce=reduction)
    return described


def _take_notes(
    request: Request, reply: Mapping[str, ReplyTensor], order: StepOrder, *, needs_each_reply: bool
) -> RoundNotes:
    reductions = {tensor.reduce for tensor in reply.values()}
    if request.method not in order.methods:
        raise StrategyMistakeError(
            f"the method {request.method!r} is not in spec.strategy.methods, which the sites "
            "approve; add it"
        )
    if not needs_each_reply and (reductions - ADDITIVE or request.clients is not None):
        used = ", ".join(sorted(reductions - ADDITIVE)) or "clients="
        raise StrategyMistakeError(
            f"{used} needs each reply; set needs_each_reply = True in the strategy's class"
        )
    if "concat" in reductions and len(reductions) > 1:
        raise StrategyMistakeError("concat cannot be combined with other reductions in one request")
    clients = None if request.clients is None else sorted(map(int, request.clients))
    if clients is not None and not (
        clients
        and len(set(clients)) == len(clients)
        and 0 <= clients[0] <= clients[-1] < order.client_count
    ):
        raise StrategyMistakeError(
            f"clients must be distinct indexes from 0 to {order.client_count - 1}, and at least one"
        )
    evaluate = request.method == "train" if request.evaluate is None else request.evaluate
    needs_all = clients is None and not (
        "sum" not in reductions if request.partial is None else request.partial
    )
    return RoundNotes(
        method=request.method,
        evaluate=bool(evaluate and request.weights),
        clients=clients,
        needs_all=needs_all,
    )


def _check_metrics(given: Mapping[Any, Any]) -> dict[str, float]:
    if len(given) > MAX_METRICS:
        raise StrategyMistakeError(f"context.metrics has more than {MAX_METRICS} entries")
    try:
        numbers = {
            str(name)[:64]: float(value) for name, value in given.items() if value is not None
        }
    except (TypeError, ValueError):
        raise StrategyMistakeError("context.metrics must consist of numbers") from None
    return {name: value for name, value in numbers.items() if math.isfinite(value)}


def _check_files(given: Mapping[Any, Any]) -> dict[str, bytes]:
    for name, content in given.items():
        if not (
            isinstance(name, str)
            and FILE_NAME.fullmatch(name)
            and isinstance(content, str | bytes | bytearray)
        ):
            raise StrategyMistakeError(
                f"context.files[{name!r}] must be text or bytes, under a plain file name such as "
                "model.json"
            )
    return {
        name: content.encode() if isinstance(content, str) else bytes(content)
        for name, content in given.items()
    }
