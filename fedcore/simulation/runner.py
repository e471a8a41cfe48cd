"""Train simulated clients one after another in one process (``spec.simulation``), and upload the
exact sum of their updates.

Each one is a `Client` with the index, seeds, data, state and privacy ledger that it would have as a
worker. This process then treats each update as the coordinator would: it decodes, validates, clips
and adds it. The global model is therefore bit-identical to that of a job with one worker per
client.
"""

from __future__ import annotations

import gc
import math
from collections import OrderedDict
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import psutil

from fedcore._util.process.log import log_event
from fedcore._util.process.memory import release_freed_memory
from fedcore._util.text import count
from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.exact_mean import ExactMean, Workspace
from fedcore.aggregation.memory_budget import MemoryBudget
from fedcore.aggregation.partial_sum import write_partial_sum
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    CheckedLayout,
    UpdateFile,
    memory_reader,
)
from fedcore.aggregation.tensors.update import ModelBytes
from fedcore.aggregation.tensors.validation import Rejected, check_file
from fedcore.client.activity import Abilities, Activity
from fedcore.client.errors import EmptyClientError, WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.lifecycle import Client, Contribution, last_counted
from fedcore.client.state import StateStore
from fedcore.metrics.pooling import ClientMetrics, combine
from fedcore.privacy.client_level.clipped_sum import ClippedSum
from fedcore.privacy.task_runner import runner_class
from fedcore.protocol.causes import Decline
from fedcore.protocol.messages import (
    BUDGET_SPENT,
    MAX_REASON_CHARS,
    MAX_SAMPLES,
    TaskKind,
    UpdateReport,
)
from fedcore.protocol.seeds import task_seed
from fedcore.simulation.batching import Batching
from fedcore.simulation.rejections import RejectionRecorder
from fedcore.tasks.task import temporary_state_dir

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.lifecycle import UploadSettings
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import ClientSums, TaskOrder, Welcome
    from fedcore.tasks.task import Context, Task


_KEPT_BYTES = 256 * 2**20
"""Memory budget for caching tasks, in case their clients are sampled again."""
_GARBAGE_BYTES = 64 * 2**20
"""Growth beyond that budget that triggers the garbage collector. Only it can free an evicted task
that has reference cycles."""
_GROUP_CLIENTS, _GROUP_BYTES = 16, 4 * 2**20
"""Maximum number and total size of the updates that are added together. Adding each one right after
its training is slower, because the CPU caches are cold.
"""


class _Trained(NamedTuple):
    client: int
    file: WeightsFile
    contribution: Contribution
    max_samples: int


class SimulatedClients:
    """Answers a worker's orders for many clients, with the methods of a `Client`.

    Parameters
    ----------
    create_task, welcome, options, pipeline
        As for `fedcore.client.task_runner.TaskRunner`.
    sums : ClientSums
        The clients of this worker, and how their updates are checked and added.
    """

    def __init__(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        options: WorkerOptions,
        pipeline: UploadSettings,
        sums: ClientSums,
    ) -> None:
        self._create_task = create_task
        self._welcome = welcome
        self._options = options
        self._pipeline = pipeline
        self._sums = sums
        self._own = _parse(sums.clients)
        self._folder = (
            temporary_state_dir() if options.state_dir is None else options.state_dir.absolute()
        )
        self._workspace = Workspace()
        self._clients: OrderedDict[int, Client] = OrderedDict()
        """The cache of clients, least recently used first."""
        self._empty: set[int] = set()
        self._refused: set[int] = set()
        self._fingerprint: str | None = None
        self._trained_round: int | None = None
        self._rejections = None
        if sums.clip is not None:  # without client-level privacy, the events have the rejections
            self._rejections = RejectionRecorder(self._folder, welcome.index)
        self._batching = Batching(welcome.seed, self._rejections) if sums.batched else None
        self._process = psutil.Process()
        self._max_bytes = self._process.memory_info().rss + _KEPT_BYTES
        self._collect_at = self._max_bytes + _GARBAGE_BYTES
        first = next(
            (client.abilities for _, client in self._each(self._own)), Abilities(samples=1)
        )
        tasks = first.tasks | {TaskKind.EVALUATE}  # any other client may have validation data
        # Even without any data, the first process trains the pooled model.
        tasks |= {TaskKind.FINISH} if welcome.baselines else set()
        self.abilities = replace(first, tasks=tasks, private=welcome.privacy is not None)

    def initialize(self, order: TaskOrder) -> Contribution:
        """Let the first client that has data create the initial weights."""
        for index, client in self._each(self._own):
            with _naming(index):
                return client.initialize(order)
        return Contribution(
            UpdateReport(base="", declined="none of its clients has training samples")
        )

    def train(
        self,
        order: TaskOrder,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> Contribution | None:
        """Train the sampled clients from the global model in ``file``.

        Return None if the activity was superseded meanwhile.
        """
        metrics = {}
        if order.evaluate and order.evaluators is not None:
            before = order.model_copy(
                update={
                    "kind": TaskKind.EVALUATE,
                    "round": order.round - 1,
                    "clients": order.evaluators,
                }
            )
            metrics = ClientMetrics.of_evaluation(self.evaluate(before, file)).evaluation_fields()
            order = order.model_copy(update={"evaluate": False})
        self._discard_uncounted(order)
        self._trained_round = order.round
        sampled, partial = (
            _parse(order.clients),
            _PartialSum(file, self._pipeline, self._sums, self._workspace),
        )
        reports: list[UpdateReport] = []
        epsilons: list[float] = []
        spent = 0
        problems: dict[int, str] = {}
        buffers: list[bytearray | None] = []
        group: list[_Trained] = []
        group_size = min(max(_GROUP_BYTES // file.body.nbytes, 1), _GROUP_CLIENTS)

        def add_group() -> None:
            files = [one.file for one in group]
            while group:
                index, _, contribution, max_samples = group.pop(0)
                if (problem := partial.accept(index, contribution, max_samples)) is None:
                    reports.append(contribution.report)
                else:
                    log_event(
                        "update_rejected",
                        at="warning",
                        round=order.round,
                        client=index,
                        reason=problem,
                    )
                    if self._rejections is not None:
                        self._rejections.record_rejection(index, problem)
                    decline = Decline.of(contribution.report)
                    problems[index] = problem if decline is None else decline.detail
                    StateStore(self._folder / f"client-{index}").discard_after(order.round - 1)
                del contribution  # its view would keep the buffer from being reused
            partial.add_accepted()
            buffers.extend(own.take_buffer() for own in files)

        clients = self._each(sampled)
        if self._batching is not None:
            clients = self._batching.train_ahead(clients, order, file, activity, request)
        done = 0
        for index, client in clients:
            own = partial.file.copy(buffers.pop() if buffers else None)
            own_order = order.model_copy(
                update={"seed": task_seed(self._welcome.seed, index, order.round)}
            )
            with _naming(index):
                contribution = client.train(
                    own_order, own, Activity(order.round, superseded=activity.superseded), request
                )
            if contribution is None:
                return None
            if contribution.report.declined == BUDGET_SPENT:
                spent += 1
            else:
                bound = (
                    (self._sums.max_samples or MAX_SAMPLES)
                    if client.abilities.samples_unknown
                    else client.abilities.samples
                )
                group.append(_Trained(index, own, contribution, bound))
            # An update that is rejected has spent its budget too.
            if contribution.report.epsilon is not None:
                epsilons.append(contribution.report.epsilon)
            del client, contribution  # the next client may need their memory
            done += 1  # noqa: SIM113 - enumerate would keep the client alive
            activity.done = done / len(sampled)
            if len(group) == group_size:
                add_group()
        add_group()
        if problems and request is not None and request.call.needs_all:
            listed = "; ".join(f"client {index}: {problem}" for index, problem in problems.items())
            return Contribution(
                _combine(order, []).model_copy(update={"declined": Decline.permanent(listed).text})
            )
        empty = len(self._empty.intersection(sampled))
        counts = {
            "clients_empty": empty,
            "clients_spent": spent,
            "clients_rejected": len(sampled) - empty - spent - len(reports),
        }
        report = _combine(order, reports).model_copy(
            update={**counts, **metrics, "epsilon": max(epsilons, default=None)}
        )
        return Contribution(
            report if self._batching is None else self._batching.complete(report), partial.encode()
        )

    def evaluate(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Evaluate the global model in ``file`` on the validation data of the clients."""
        return _combine(order, self.evaluate_each(order, file).values())

    def evaluate_each(self, order: TaskOrder, file: WeightsFile) -> dict[int, UpdateReport]:
        """Return the evaluation of each client, by index."""
        return self._collect(order, file, Client.evaluate)

    def finish(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Hand the final model in ``file`` to each client."""
        reports = self._collect(order, file, Client.finish)
        failed = [
            f"client {index}: {report.declined}"
            for index, report in reports.items()
            if report.declined
        ]
        reason = (
            f"{count(len(failed), 'client')} failed; the first was {failed[0]}"[:MAX_REASON_CHARS]
            if failed
            else ""
        )
        return _combine(order, reports.values()).model_copy(update={"declined": reason})

    def _collect(
        self,
        order: TaskOrder,
        file: WeightsFile,
        method: Callable[[Client, TaskOrder, WeightsFile], UpdateReport],
    ) -> dict[int, UpdateReport]:
        self._discard_uncounted(order)
        reports = {}
        for index, client in self._each(_parse(order.clients)):
            with _naming(index):
                reports[index] = method(client, order, file.copy())
        return reports

    def _discard_uncounted(self, order: TaskOrder) -> None:
        """Roll back all clients if this process's last sum was not aggregated.

        This cannot wait until a client is sampled again, because a later sum may have been
        aggregated by then and would hide the gap.
        """
        counted = last_counted(order)
        if self._trained_round is None or counted < self._trained_round:
            own = set(self._own)
            for folder in self._folder.glob("client-*"):
                if (number := folder.name.removeprefix("client-")).isdigit() and int(number) in own:
                    StateStore(folder).discard_after(counted)

    def _each(self, indexes: Iterable[int]) -> Iterator[tuple[int, Client]]:
        """Yield (index, client) for each of these clients that has training samples."""
        for index in indexes:
            if self._client(index) is not None:
                # Without a reference that would keep it alive while the next one is created.
                yield index, self._clients[index]

    def _client(self, index: int) -> Client | None:
        """Return a client from the cache, or create it.

        Return None if it has no training samples, or more than the job allows.
        """
        if index in self._empty or index in self._refused:
            return None
        if index not in self._clients:
            self._make_room()
            welcome = self._welcome.model_copy(update={"index": index})
            # Names its ledger.
            options = self._options.model_copy(update={"index": index, "name": f"client-{index}"})
            folder = self._folder / f"client-{index}"
            with _naming(index):
                try:
                    runner = runner_class(welcome)(self._create_task, welcome, options, folder)
                except EmptyClientError:
                    self._empty.add(index)
                    return None
                client = Client(runner, self._pipeline, folder)
                if self._batching is not None:
                    self._batching.check(client)
                claimed = max(client.abilities.samples, client.abilities.eval_samples)
                if self._sums.max_samples is not None and claimed > self._sums.max_samples:
                    log_event(
                        "client_refused",
                        at="warning",
                        client=index,
                        samples=claimed,
                        limit="spec.workers.maxSamples",
                    )
                    if self._rejections is not None:
                        reason = f"its {claimed} samples exceed spec.workers.maxSamples"
                        self._rejections.record_rejection(index, reason)
                    self._refused.add(index)
                    return None
                if client.abilities.fingerprint and self._fingerprint not in {
                    None,
                    client.abilities.fingerprint,
                }:
                    message = (
                        "its fingerprint differs from that of other clients; create frozen "
                        "weights from a file or from the job's seed"
                    )
                    raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))
            self._fingerprint = client.abilities.fingerprint or self._fingerprint
            self._clients[index] = client
        self._clients.move_to_end(index)
        return self._clients[index]

    def _make_room(self) -> None:
        resident = self._process.memory_info().rss
        if self._clients and resident > self._max_bytes:
            self._clients.popitem(last=False)
        if resident > self._collect_at:
            gc.collect()
            # Or the freed tasks would count as memory in use, and each collection would raise the
            # threshold.
            release_freed_memory()
            self._collect_at = (
                max(self._max_bytes, self._process.memory_info().rss) + _GARBAGE_BYTES
            )


class _PartialSum:
    """The exact sum of the updates that this worker's clients make in one round."""

    def __init__(
        self, base: WeightsFile, pipeline: UploadSettings, sums: ClientSums, workspace: Workspace
    ) -> None:
        self._pipeline = pipeline
        self._sums = sums
        self._accepted: list[UpdateFile] = []
        # Adding a small model as one tensor is several times faster, but codecs, clipping and
        # clipped sums see the tensors.
        file, self._blocks = (base, {}) if pipeline.needs_base or sums.clip else base.joined()
        self.file = file
        """The global model to train from."""
        checked = check_file(memory_reader(file.body), len(file.body), any_values=True)
        if isinstance(checked, Rejected):
            raise WeightsFormatError(f"cannot use the downloaded weights: {checked.detail}")
        self._base = BaseVersion(checked, memory_reader(file.body), memory=file.body)
        self._mean = (
            ExactMean(self._base, workspace)
            if sums.clip is None
            else ClippedSum(self._base, sums.clip)
        )
        # With this limit, one client's update could cause another's to be rejected. A clipped sum
        # does not need it.
        self._budget = MemoryBudget(checked) if sums.clip is None else None

    def accept(self, index: int, contribution: Contribution, registered: int) -> str | None:
        """Queue a client's update for `add_accepted` and return None, or return why the coordinator
        would reject it.
        """
        body, samples, codec = contribution.body, contribution.report.samples, self._pipeline.codec
        if body is None:
            return contribution.report.detail or contribution.report.declined
        if (decoder := codec.decoder(self._base)) is not None:
            body = memoryview(bytearray().join(decoder.feed(body)))
        validator = codec.validator(self._base, len(body), self._sums.max_norm)
        validator.feed(body)
        checked = validator.finish()
        if isinstance(checked, Rejected):
            return checked.detail
        if not 1 <= samples <= registered:
            return f"{samples} samples; allowed: 1 to {registered}"
        if self._budget is not None:
            if (refusal := self._budget.refusal(checked)) is not None:
                return refusal
            self._budget.add(checked)
        # Again, because quantization can lengthen a delta.
        if (limit := self._pipeline.clip_norm) is not None:
            norm = clip_update(
                ModelBytes(checked.layout, body),
                ModelBytes(self.file.layout, self.file.body),
                limit,
            )
            if norm > limit:
                checked = check_file(memory_reader(body), len(body), any_values=True)
                assert isinstance(checked, CheckedLayout)
        self._accepted.append(
            UpdateFile(checked, memory_reader(body), f"client-{index}", samples, index, memory=body)
        )
        return None

    def add_accepted(self) -> None:
        """Add the accepted updates, in one pass over the sums."""
        if self._accepted:
            self._mean.add(*self._accepted)
            self._accepted.clear()

    def encode(self) -> memoryview:
        """Return the body of the upload."""
        if isinstance(self._mean, ClippedSum):
            return self._mean.encode()
        body = bytearray()
        write_partial_sum(self._mean, body.extend, self._blocks)
        return memoryview(body)


@contextmanager
def _naming(index: int) -> Iterator[None]:
    """Add the client to the message of an error that ends the worker."""
    try:
        yield
    except WorkerExitError as error:
        raise WorkerExitError(
            replace(error.status, message=f"client {index}: {error.status.message}")
        ) from error.__cause__


def _combine(order: TaskOrder, given: Iterable[UpdateReport]) -> UpdateReport:
    """Return one report for several clients.

    Each mean is weighted by the samples of the clients that reported it.
    """
    reports = list(given)
    evaluations = (
        ClientMetrics.of_evaluation(one)._replace(clients=1) for one in reports if one.eval_samples
    )
    return UpdateReport(
        base=order.base.id if order.base is not None else "",
        **combine(one for one in evaluations if not one.is_empty).evaluation_fields(),
        **combine(map(ClientMetrics.of_training, reports)).training_fields(),
        seconds=math.fsum(one.seconds for one in reports),
        epsilon=max((one.epsilon for one in reports if one.epsilon is not None), default=None),
        clients=len(reports),
    )


def _parse(clients: str) -> list[int]:
    """Return the indexes in a text such as ``3,17-19``."""
    ranges = [part.partition("-") for part in clients.split(",") if part]
    return [
        index for first, _, last in ranges for index in range(int(first), int(last or first) + 1)
    ]
