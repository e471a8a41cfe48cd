"""One step of a strategy: from the replies of a round to the next request.

It depends on nothing but its arguments.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.tensors.errors import WeightsMismatchError
from fedcore.aggregation.tensors.request import ADDITIVE, RequestFile, model_tensors
from fedcore.protocol.conflicts import EACH_REPLY
from fedcore.protocol.messages import MAX_METRICS
from fedcore.protocol.strategy import FILE_NAME
from fedcore.strategy.errors import StrategyMistakeError
from fedcore.strategy.library import Chain
from fedcore.strategy.request_encoding import encode_final_model, encode_request
from fedcore.strategy.state import (
    StateBeforeRequest,
    decode_original_state,
    decode_state,
    encode_state,
)
from fedcore.strategy.strategy import Done, Replies, Strategy, StrategyContext
from fedcore.tasks.seeds import SeedSecret, seeded

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.protocol.strategy import RoundNotes, StepOrder
    from fedcore.strategy.request_encoding import NextVersion
    from fedcore.tasks.task import Weights

_MAX_METRIC_NAME_CHARS = 64
_REDUCERS: dict[str, Any] = {
    "min": np.minimum.reduce,
    "max": np.maximum.reduce,
    "concat": np.concatenate,
    "each": np.stack,
}
"""The reductions that need each reply. The coordinator has already computed the others."""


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
    refusal = order.refused_requests.get(str(EACH_REPLY))
    if strategy.needs_each_reply and refusal:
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

    In the last round, ``finish`` is called after ``update``, and may return the result itself.

    ``version`` has the initial weights, or the request of the round. ``replies`` has the aggregate
    of the clients' replies, followed by each client's reply if the strategy needs those. The new
    version may be written to the buffer ``spare``. With ``order.renews_request``, ``version`` and
    ``state_file`` are what this round's step has already produced, and only ``request`` is called.

    Raises
    ------
    StrategyMistakeError
        A method has returned something that cannot be used. Errors of the strategy itself pass
        through.
    """
    with _seeded_generators(order, [version, state_file, *replies]):
        strategy = create_strategy(entrypoint, order, data_dir)
        # ``method`` is the method of the strategy that has produced the state. An error about the
        # state names its file and line.
        state, method = _next_state(strategy, order, version, state_file, replies)
        if isinstance(state, Done):
            try:
                final_model = encode_final_model(state, version, spare)
                return _collect_result(strategy.context, final_model, state=None, snapshot=None)
            except (StrategyMistakeError, WeightsMismatchError) as error:
                raise StrategyMistakeError(str(error), method) from None

        snapshot = StateBeforeRequest(state)  # ``request`` may modify the state
        next_version = _next_request(strategy, state, order, version, spare)
        try:
            return _collect_result(strategy.context, next_version, state, snapshot)
        except StrategyMistakeError as error:
            raise StrategyMistakeError(str(error), method) from None


def _seeded_generators(
    order: StepOrder, files: Sequence[WeightsFile | None]
) -> AbstractContextManager[None]:
    """Seed the global generators, so that a step with the same inputs draws the same numbers."""
    secret = None
    if order.seed_secret:
        # A job with sites always uses the secret. Any other job uses it only once a library for
        # differential privacy has been imported.
        secret = SeedSecret(lambda: order.seed_secret, always=order.has_sites)
    # A secret seed depends on all inputs of the step: the reports and the files.
    reports = (
        order.samples,
        order.count,
        order.clients,
        order.absent,
        order.lost_state,
        order.client_samples,
        sorted(order.metrics.items()),
        [sorted(metrics.items()) for metrics in order.client_metrics],
    )
    contents = [file.body for file in files if file is not None]
    # A renewed request must not draw the numbers that ``update`` has drawn.
    purpose = "renewed request" if order.renews_request else "strategy"
    return seeded(purpose, order.seed, order.round, secret=secret, inputs=[reports, *contents])


def _next_state(
    strategy: Strategy,
    order: StepOrder,
    version: WeightsFile | None,
    state_file: WeightsFile | None,
    replies: Sequence[WeightsFile],
) -> tuple[Any, Any]:
    """Return the strategy's next state or its `Done`, and the method to name in errors about it."""
    model: Weights = {}
    if version is not None:
        model = model_tensors(version.tensors())
        # Tell the strategy which of the model's tensors are statistics or constants.
        for name, role in (version.layout.roles or {}).items():
            if name in model:
                strategy.context.roles[name] = str(role)

    method: Any
    if state_file is None:
        # Only the first step has no state yet.
        method = strategy.start
        state = strategy.start(model)
    elif order.renews_request:
        # The code has changed, so go back to the state from before the old request.
        method = strategy.request
        state = decode_original_state(state_file, model)
        # ``update`` does not run again, so keep its metrics, which the order repeats.
        strategy.context.metrics.update(order.metrics)
    else:
        assert version is not None
        reduced = Replies(
            tensors=_reduce(version, replies),
            samples=order.samples,
            count=order.count,
            clients=order.clients or None,
            client_samples=order.client_samples or None,
            metrics=order.metrics,
            client_metrics=order.client_metrics or None,
            weight=order.count if order.has_equal_weights else order.samples,
            absent=order.absent,
            lost_state=order.lost_state,
        )
        method = strategy.update
        state = strategy.update(decode_state(state_file, model), reduced)

    # In a chain of strategies, errors name the method of the current stage. The chain records
    # both ``start`` and ``update`` of its stages under "update".
    method = _method_of_stage(method, "update")
    if state is None:
        raise StrategyMistakeError(
            f"{method.__name__}() returned None; return the state, or Done", method
        )
    is_last_round = order.round >= order.rounds
    if is_last_round and not isinstance(state, Done):
        # Without a `Done` from ``finish``, the weights of the next request are the result.
        state = strategy.finish(state) or state
    return state, method


def _reduce(version: WeightsFile, replies: Sequence[WeightsFile]) -> Weights:
    """Return the replies, reduced as the request in ``version`` says.

    The first of ``replies`` is the coordinator's aggregate, which has the means and the sums.
    """
    request = RequestFile.read(version)
    aggregate = replies[0].tensors()
    if request is None or request.call.is_additive:
        return aggregate
    client_replies = [file.tensors() for file in replies[1:]]
    reduced = {}
    for name, expected in request.call.reply.items():
        if expected.reduce in ADDITIVE:
            reduced[name] = aggregate[name]
        else:
            arrays = [reply[name] for reply in client_replies]
            reduced[name] = np.asarray(_REDUCERS[expected.reduce](arrays))
    return reduced


def _next_request(
    strategy: Strategy,
    state: Any,
    order: StepOrder,
    version: WeightsFile | None,
    spare: bytearray | None,
) -> NextVersion:
    """Call ``request``, and return the request as a file."""
    next_round = order.round + 1
    request = strategy.request(state, next_round)
    try:
        return encode_request(
            request, order, version, spare, needs_each_reply=strategy.needs_each_reply
        )
    except (StrategyMistakeError, WeightsMismatchError) as error:
        # The global model after a round is stored as the weights of the next request.
        lost = f", so the result of round {order.round} is not saved" if order.round else ""
        problem = f"the request for round {next_round} cannot be used{lost}: {error}"
        raise StrategyMistakeError(problem, _method_of_stage(strategy.request, "request")) from None


def _collect_result(
    context: StrategyContext, version: NextVersion, state: Any, snapshot: StateBeforeRequest | None
) -> StepResult:
    """Encode the state, and check the metrics and the files in the strategy's context."""
    # The state can only refer to those weights that the version stores without rounding.
    exact_weights = {
        name: array
        for name, array in version.weights.items()
        if version.file.layout.tensor(name).dtype != "BF16"
    }
    state_file = encode_state(state, exact_weights, snapshot)
    notes = replace(version.notes, metrics=_check_metrics(context.metrics))
    return StepResult(notes, version.file, state_file, _check_files(context.files))


def _method_of_stage(method: Any, role: str) -> Any:
    """Return the method of the stage that a chain's method has called, or else the method itself.

    ``role`` is a key of `Chain.last_called`. A stage may be a chain too.
    """
    while True:
        owner = getattr(method, "__self__", None)
        if not isinstance(owner, Chain) or role not in owner.last_called:
            return method
        method = owner.last_called[role]


def _check_metrics(metrics: Mapping[Any, Any]) -> dict[str, float]:
    """Return the finite metrics as floats, or raise `StrategyMistakeError`."""
    if len(metrics) > MAX_METRICS:
        raise StrategyMistakeError(f"context.metrics has more than {MAX_METRICS} entries")
    try:
        numbers = {
            str(name)[:_MAX_METRIC_NAME_CHARS]: float(value)
            for name, value in metrics.items()
            if value is not None
        }
    except (TypeError, ValueError):
        raise StrategyMistakeError("context.metrics must consist of numbers") from None
    return {name: value for name, value in numbers.items() if math.isfinite(value)}


def _check_files(files: Mapping[Any, Any]) -> dict[str, bytes]:
    """Return the result files as bytes, or raise `StrategyMistakeError`."""
    contents = {}
    for name, content in files.items():
        has_plain_name = isinstance(name, str) and FILE_NAME.fullmatch(name) is not None
        if not has_plain_name or not isinstance(content, str | bytes | bytearray):
            raise StrategyMistakeError(
                f"context.files[{name!r}] must be text or bytes, under a plain file name such as "
                "model.json"
            )
        contents[name] = content.encode() if isinstance(content, str) else bytes(content)
    return contents
