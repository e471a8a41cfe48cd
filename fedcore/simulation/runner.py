"""Train simulated clients in one process (``spec.simulation``), and upload their exact sum.

Each one is a `Client` with the index, seeds, data, state and privacy ledger that it would have as a
worker. This process then treats each update as the coordinator would: it decodes, validates, clips
and adds it. The global model is therefore bit-identical to that of a job with one worker per
client.
"""

from __future__ import annotations

import gc
import json
import math
from collections import OrderedDict
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import psutil

from fedcore._util.process.log import log_event
from fedcore._util.process.memory import release_freed_memory
from fedcore._util.text import count
from fedcore.aggregation.exact_mean import Workspace
from fedcore.client.activity import Abilities, Activity
from fedcore.client.errors import EmptyClientError, WorkerExitError
from fedcore.client.lifecycle import Client, Contribution, last_counted
from fedcore.client.state import StateStore
from fedcore.client.task_runner import base_id, log_task_line
from fedcore.metrics.pooling import ClientMetrics, combine
from fedcore.privacy.task_runner import runner_class
from fedcore.protocol.causes import Decline
from fedcore.protocol.caveats import CaveatList
from fedcore.protocol.messages import (
    BUDGET_SPENT,
    INLINE_LIMIT_BYTES,
    MAX_REASON_CHARS,
    MAX_SAMPLES,
    OrderKind,
    UpdateReport,
)
from fedcore.protocol.seeds import task_seed
from fedcore.simulation.preload import preload_data
from fedcore.simulation.rejections import mark_rejection
from fedcore.simulation.running_sum import RunningSum
from fedcore.tasks.context import temporary_state_dir

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from fedcore._util.files.scratch import Buffer
    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.lifecycle import UploadSettings
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import ClientSums, Order, Welcome
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task


_CLIENT_CACHE_BYTES = 256 * 2**20
"""Memory budget for caching tasks, in case their clients are sampled again."""
_GARBAGE_BYTES = 64 * 2**20
"""Growth beyond that budget that triggers the garbage collector. Only it can free an evicted task
that has reference cycles."""
_GROUP_CLIENTS = 16
_GROUP_BYTES = 4 * 2**20
"""Maximum number and total size of the updates that are added together. Adding each one right after
its training is slower, because the CPU caches are cold.
"""


class _ClientResult(NamedTuple):
    """What one client has trained, before it is checked."""

    client_index: int
    file: WeightsFile
    contribution: Contribution
    max_samples: int


class SimulatedClients:
    """Answers a worker's orders for many clients, with the methods of a `Client`.

    Parameters
    ----------
    create_task, welcome, options
        As for `fedcore.client.task_runner.TaskRunner`.
    upload : UploadSettings
        How each client clips and encodes its update.
    sums : ClientSums
        The clients of this worker, and how their updates are checked and added.
    """

    def __init__(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        options: WorkerOptions,
        upload: UploadSettings,
        sums: ClientSums,
    ) -> None:
        """Set up an empty cache of clients, and find out what this worker can do."""
        self._create_task = create_task
        self._welcome = welcome
        self._options = options
        self._upload = upload
        self._sums = sums
        self._indexes = _parse_indexes(sums.clients)
        if options.state_dir is None:
            self._folder = temporary_state_dir()
        else:
            self._folder = options.state_dir.absolute()
        self._workspace = Workspace()
        self._clients: OrderedDict[int, Client] = OrderedDict()
        """The cache of clients, least recently used first."""
        self._empty_clients: set[int] = set()
        """The clients that have no training samples."""
        self._refused_clients: set[int] = set()
        """The clients that have more samples than the job allows."""
        self._fingerprint: str | None = None
        self._trained_round: int | None = None
        self._has_client_privacy = sums.clip is not None
        # Two thresholds for the resident memory (RSS) of this process limit the cache of clients;
        # see `_make_room`.
        self._process = psutil.Process()
        self._evict_above_rss = self._process.memory_info().rss + _CLIENT_CACHE_BYTES
        self._collect_garbage_above_rss = self._evict_above_rss + _GARBAGE_BYTES
        with _naming_client(0):
            preload_data(create_task, welcome, options)
        # This creates clients until one of them can take part, and leaves that one in the cache.
        self.abilities = self._find_abilities()

    def _find_abilities(self) -> Abilities:
        """Return what the worker registers with, judging by its first client that has data."""
        abilities = (client.abilities for _, client in self._usable_clients(self._indexes))
        first = next(abilities, Abilities(samples=1))
        tasks = first.tasks | {OrderKind.EVALUATE}  # any other client may have validation data
        # Even without any data, the first process trains the pooled model.
        if self._welcome.baselines:
            tasks |= {OrderKind.FINISH}
        return replace(first, tasks=tasks, private=self._welcome.privacy is not None)

    # -- orders ------------------------------------------------------------------------------------

    def initialize(self, order: Order) -> Contribution:
        """Let the first client that has data create the initial weights."""
        for index, client in self._usable_clients(self._indexes):
            with _naming_client(index):
                return client.initialize(order)
        return Contribution(
            UpdateReport(base="", declined="none of its clients has training samples")
        )

    def train(
        self,
        order: Order,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> Contribution | None:
        """Train the sampled clients from the global model in ``file``.

        Return None if the activity was superseded meanwhile.
        """
        # 1. If the order names a separate sample of clients for the evaluation, that sample
        # evaluates first, and the clients that train do not evaluate.
        evaluation = {}
        if order.evaluate and order.evaluators is not None:
            evaluation = self._evaluate_before_training(order, file)
            order = order.model_copy(update={"evaluate": False})
        # Roll back the clients' state if their previous updates were not aggregated.
        self._discard_uncounted(order)
        self._trained_round = order.round

        # 2. Train one client after the other. `results` collects a group of their updates, and
        # `add_group` adds that group to the running sum.
        sampled = _parse_indexes(order.clients)
        sums = self._sums
        if request is not None and not request.call.is_additive:
            sums = sums.model_copy(update={"each": True})
        running_sum = RunningSum(file, self._upload, sums, self._workspace)
        results = _RoundResults(running_sum, file.body.nbytes, partial(self._reject, order))
        done = 0
        for index, client in self._usable_clients(sampled):
            if not self._train_client(index, client, order, request, activity, results):
                return None
            del client  # the next client may need its memory
            done += 1  # noqa: SIM113 - enumerate would keep the client alive
            activity.done = done / len(sampled)
            if results.is_group_full:
                results.add_group()
        results.add_group()

        # 3. Send one answer for all clients. If the strategy needs the reply of every client and
        # some are missing, decline the request.
        if results.problems and request is not None and request.call.needs_all:
            return Contribution(_decline_for_all(order, results.problems))
        report = self._report_round(order, sampled, results, evaluation)
        return Contribution(report, running_sum.encode())

    def _evaluate_before_training(self, order: Order, file: WeightsFile) -> dict[str, Any]:
        """Let the order's evaluators evaluate its global model; return the fields for a report."""
        changes = {
            "kind": OrderKind.EVALUATE,
            "round": order.round - 1,
            "clients": order.evaluators,
        }
        evaluation = order.model_copy(update=changes)
        report = _merge_reports(evaluation, self.evaluate_each(evaluation, file).values())
        return ClientMetrics.of_evaluation(report).evaluation_fields()

    def _train_client(
        self,
        index: int,
        client: Client,
        order: Order,
        request: RequestFile | None,
        activity: Activity,
        results: _RoundResults,
    ) -> bool:
        """Train one client, and pass its result on. Return False if the round was superseded."""
        # Training overwrites this copy of the global model.
        file = results.copy_model()
        seed = task_seed(self._welcome.seed, index, order.round)
        client_order = order.model_copy(update={"seed": seed})
        # The progress of one client is not that of the worker.
        client_activity = Activity(order.round, superseded=activity.superseded)
        with _naming_client(index):
            contribution = client.train(client_order, file, client_activity, request)
        if contribution is None:
            return False
        # An update may not claim more samples than its client has. If that number is unknown, the
        # limit of the job applies.
        if client.abilities.samples_unknown:
            max_samples = self._sums.max_samples or MAX_SAMPLES
        else:
            max_samples = client.abilities.samples
        results.add_result(_ClientResult(index, file, contribution, max_samples))
        return True

    def _reject(self, order: Order, index: int, problem: str) -> None:
        """Record that a client's update is not in the sum, and roll its state back."""
        log_event("update_rejected", at="warning", round=order.round, client=index, reason=problem)
        if self._has_client_privacy:
            mark_rejection(self._folder)
        StateStore(self._folder / f"client-{index}").discard_after(order.round - 1)

    def _report_round(
        self,
        order: Order,
        sampled: list[int],
        results: _RoundResults,
        evaluation: dict[str, Any],
    ) -> UpdateReport:
        """Return the worker's report: the clients' combined metrics, and how many took no part."""
        empty = len(self._empty_clients.intersection(sampled))
        fields = {
            "clients_empty": empty,
            "clients_spent": results.spent,
            "clients_rejected": len(sampled) - empty - results.spent - len(results.reports),
            **evaluation,
            "norm": results.median_norm,
            "epsilon": max(results.epsilons, default=None),
        }
        return _merge_reports(order, results.reports).model_copy(update=fields)

    def evaluate(self, order: Order, file: WeightsFile) -> UpdateReport:
        """Evaluate the global model in ``file`` on the validation data of the clients."""
        reports = self.evaluate_each(order, file)
        merged = _merge_reports(order, reports.values())
        return merged.model_copy(update={"client_results": _encode_results(reports)})

    def evaluate_each(self, order: Order, file: WeightsFile) -> dict[int, UpdateReport]:
        """Return the evaluation of each client, by index."""
        return self._call_clients(order, file, Client.evaluate)

    def finish(self, order: Order, file: WeightsFile) -> UpdateReport:
        """Hand the final model in ``file`` to each client."""
        reports = self._call_clients(order, file, Client.finish)
        failed = [index for index, report in reports.items() if report.declined]
        reason = ""
        if failed:
            first = f"client {failed[0]}: {reports[failed[0]].declined}"
            reason = f"{count(len(failed), 'client')} failed; the first was {first}"
        combined = _merge_reports(order, reports.values())
        return combined.model_copy(update={"declined": reason[:MAX_REASON_CHARS]})

    def _call_clients(
        self,
        order: Order,
        file: WeightsFile,
        method: Callable[[Client, Order, WeightsFile], UpdateReport],
    ) -> dict[int, UpdateReport]:
        """Call a method of each of the order's clients, and return the reports by index."""
        self._discard_uncounted(order)
        reports = {}
        for index, client in self._usable_clients(_parse_indexes(order.clients)):
            with _naming_client(index):
                reports[index] = method(client, order, file.copy())
        return reports

    def _discard_uncounted(self, order: Order) -> None:
        """Roll back all clients if this process's last sum was not aggregated.

        This cannot wait until a client is sampled again, because a later sum may have been
        aggregated by then and would hide the gap.
        """
        counted = last_counted(order)
        if self._trained_round is None or self._trained_round > counted:
            self._discard_after(counted)

    @property
    def run_id(self) -> str:
        """The run that the clients' states belong to."""
        return self._welcome.run_id

    def begin_run(self, run_id: str) -> None:
        """Drop the states of all clients, because the coordinator has begun a new run."""
        self._discard_after(0)
        self._welcome = self._welcome.model_copy(update={"run_id": run_id})
        for client in self._clients.values():
            client.begin_run(run_id)

    def _discard_after(self, counted: int) -> None:
        # Other processes keep their clients in the same folder.
        indexes = set(self._indexes)
        for folder in self._folder.glob("client-*"):
            number = folder.name.removeprefix("client-")
            if number.isdigit() and int(number) in indexes:
                StateStore(folder).discard_after(counted)

    # -- the cache of clients ----------------------------------------------------------------------

    def _usable_clients(self, indexes: Iterable[int]) -> Iterator[tuple[int, Client]]:
        """Yield (index, client) for each of these clients that can take part.

        A client that is not in the cache is created, which may evict another one.
        """
        for index in indexes:
            if index in self._empty_clients or index in self._refused_clients:
                continue
            if index not in self._clients:
                self._make_room()
                with _naming_client(index):
                    self._create_client(index)
            # The client is still missing if it has turned out to be empty or was refused.
            if index in self._clients:
                self._clients.move_to_end(index)
                # Use no local variable, which would keep this client in memory while the next one
                # is created.
                yield index, self._clients[index]

    def _create_client(self, index: int) -> None:
        """Put a new client into the cache, or note that it is empty or refused."""
        name = f"client-{index}"
        welcome = self._welcome.model_copy(update={"index": index})
        # The name selects the client's privacy ledger.
        options = self._options.model_copy(update={"index": index, "name": name})
        folder = self._folder / name
        try:
            runner = runner_class(welcome)(self._create_task, welcome, options, folder)
        except EmptyClientError:
            self._empty_clients.add(index)
            return
        client = Client(runner, self._upload, folder)

        samples = max(client.abilities.samples, client.abilities.eval_samples)
        if self._sums.max_samples is not None and samples > self._sums.max_samples:
            self._refuse(index, samples)
            return
        self._check_fingerprint(client.abilities.fingerprint)
        self._clients[index] = client

    def _refuse(self, index: int, samples: int) -> None:
        limit = "spec.workers.maxSamples"
        log_event("client_refused", at="warning", client=index, samples=samples, limit=limit)
        if self._has_client_privacy:
            mark_rejection(self._folder)
        self._refused_clients.add(index)

    def _check_fingerprint(self, fingerprint: str) -> None:
        """Raise `WorkerExitError` unless a client has the fingerprint of the earlier ones."""
        if not fingerprint:
            return
        if self._fingerprint not in {None, fingerprint}:
            raise WorkerExitError.invalid(
                "its fingerprint differs from that of other clients; give all the same classes, "
                "and create frozen weights from a file or from the job's seed"
            )
        self._fingerprint = fingerprint

    def _make_room(self) -> None:
        """Evict the least recently used client if the process has outgrown its budget."""
        resident = self._process.memory_info().rss
        if self._clients and resident > self._evict_above_rss:
            self._clients.popitem(last=False)
        if resident > self._collect_garbage_above_rss:
            gc.collect()
            # Return the freed memory to the system. Otherwise it would still count as resident, and
            # each collection would raise the threshold.
            release_freed_memory()
            resident = self._process.memory_info().rss
            self._collect_garbage_above_rss = max(self._evict_above_rss, resident) + _GARBAGE_BYTES


class _RoundResults:
    """Collects the clients' results of one round, and adds their updates in groups.

    ``reject`` is called with the index of a client whose update is left out, and the reason.
    """

    def __init__(
        self, running_sum: RunningSum, model_bytes: int, reject: Callable[[int, str], None]
    ) -> None:
        self._sum = running_sum
        self._reject = reject
        self._group: list[_ClientResult] = []
        self._group_size = min(max(_GROUP_BYTES // model_bytes, 1), _GROUP_CLIENTS)
        self._free_buffers: list[Buffer | None] = []
        self.reports: list[UpdateReport] = []
        """The reports of the updates that are in the sum."""
        self.problems: dict[int, str] = {}
        """Why the other clients' updates are not, by index."""
        self.spent = 0
        """Number of clients that have not trained, because their privacy budget is spent."""
        self.epsilons: list[float] = []

    @property
    def is_group_full(self) -> bool:
        """Whether it is time for `add_group`."""
        return len(self._group) == self._group_size

    @property
    def median_norm(self) -> float | None:
        """The median L2 norm of the accepted deltas, if there are any."""
        return float(np.median(self._sum.norms)) if self._sum.norms else None

    def copy_model(self) -> WeightsFile:
        """Return a copy of the global model, if possible in the memory of an earlier update."""
        buffer = self._free_buffers.pop() if self._free_buffers else None
        return self._sum.file.copy(buffer)

    def add_result(self, result: _ClientResult) -> None:
        """Put a client's result into the current group."""
        report = result.contribution.report
        if report.declined == BUDGET_SPENT:
            self.spent += 1
        else:
            self._group.append(result)
        # An update that is rejected has spent its budget too.
        if report.epsilon is not None:
            self.epsilons.append(report.epsilon)

    def add_group(self) -> None:
        """Check the group's updates, add the valid ones, and keep their memory for reuse."""
        files = [result.file for result in self._group]
        # No result may stay referenced, because its view would keep the buffer from being reused.
        while self._group:
            self._check(self._group.pop(0))
        self._sum.add_accepted()
        self._free_buffers.extend(file.take_buffer() for file in files)

    def _check(self, result: _ClientResult) -> None:
        report = result.contribution.report
        problem = self._sum.accept(result.client_index, result.contribution, result.max_samples)
        if problem is None:
            self.reports.append(report)
            return
        decline = Decline.of(report)
        self.problems[result.client_index] = problem if decline is None else decline.detail
        self._reject(result.client_index, problem)


@contextmanager
def _naming_client(index: int) -> Iterator[None]:
    """Add the client to the message of an error that ends the worker."""
    try:
        yield
    except WorkerExitError as error:
        status = replace(error.status, message=f"client {index}: {error.status.message}")
        raise WorkerExitError(status) from error.__cause__


def _encode_results(reports: dict[int, UpdateReport]) -> str:
    """Return `UpdateReport.client_results`, given the evaluation of each client by index."""
    results = [
        (index, report.eval_samples, report.metrics)
        for index, report in reports.items()
        if report.eval_samples
    ]
    text = json.dumps(results, separators=(",", ":")) if results else ""
    if len(text) <= INLINE_LIMIT_BYTES:
        return text
    log_task_line("warning: the results by client are too large to send; report fewer metrics")
    return ""


def _decline_for_all(order: Order, problems: dict[int, str]) -> UpdateReport:
    """Return the report for a request that needs the answers of all clients, but lacks some."""
    listed = "; ".join(f"client {index}: {problem}" for index, problem in problems.items())
    return _merge_reports(order, []).model_copy(update={"declined": Decline.permanent(listed).text})


def _merge_reports(order: Order, reports: Collection[UpdateReport]) -> UpdateReport:
    """Return one report for several clients.

    Each mean is weighted by the samples of the clients that reported it.
    """
    # Count each evaluation as one client; `evaluation_fields` reports the total as `eval_clients`.
    # The field `clients` below also counts those without an evaluation.
    evaluations = (
        ClientMetrics.of_evaluation(report)._replace(clients=1)
        for report in reports
        if report.eval_samples
    )
    evaluation = combine(metrics for metrics in evaluations if not metrics.is_empty)
    training = combine(map(ClientMetrics.of_training, reports))
    epsilons = [report.epsilon for report in reports if report.epsilon is not None]
    caveats = CaveatList(caveat for report in reports for caveat in report.caveats)
    multipliers = [report.noise_multiplier for report in reports if report.noise_multiplier]
    return UpdateReport(
        base=base_id(order),
        **evaluation.evaluation_fields(),
        **training.training_fields(),
        seconds=math.fsum(report.seconds for report in reports),
        epsilon=max(epsilons, default=None),
        noise_multiplier=min(multipliers, default=None),
        clients=len(reports),
        caveats=tuple(caveats),
    )


def _parse_indexes(clients: str) -> list[int]:
    """Return the indexes in a text such as ``3,17-19``."""
    indexes: list[int] = []
    for part in clients.split(","):
        if part:
            first, _, last = part.partition("-")
            indexes.extend(range(int(first), int(last or first) + 1))
    return indexes
