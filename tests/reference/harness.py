"""Run a whole job in one process, deterministically and without waiting.

Engine, runtime, API, aggregator, checkpoints, worker loop, session and client code are the real
ones. The harness replaces the clock, the thread pools, HTTP and the heartbeat thread. Each worker
has a thread, but only one thread runs at a time: a worker hands each request to the event loop and
sleeps until the loop resumes it.
"""

import asyncio
import itertools
import json
import os
import random
import selectors
import shutil
import threading
import time
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from safetensors.numpy import load_file

from fedcore._util.installation import locate_extension
from fedcore.cli.process_command import load_worker_extensions
from fedcore.client.activity import Activity
from fedcore.client.options import WorkerOptions
from fedcore.client.transport.errors import HttpStatusError, TransientError
from fedcore.coordinator.aggregator import Aggregator
from fedcore.coordinator.api import Api
from fedcore.coordinator.config import CoordinatorOptions
from fedcore.coordinator.errors import BodyRefusedError
from fedcore.coordinator.input_files import read_trackers
from fedcore.coordinator.job_file import read_job_input
from fedcore.coordinator.server.application import UploadHeaders, UploadRefusal
from fedcore.coordinator.start_or_resume import RunOpener, make_storage
from fedcore.engine.inputs_and_effects import EndJob
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.privacy import metrics
from fedcore.privacy.client_level import curator
from fedcore.privacy.ledger import read_ledger
from fedcore.privacy.noise import add_noise
from fedcore.protocol.auth.keys import coordinator_key, public_text
from fedcore.protocol.auth.tokens import create_key, create_secret, make_token, read_key
from fedcore.protocol.messages import (
    COMPRESSION_HEADER,
    DIGEST_HEADER,
    NEXT_HEADER,
    REPORT_HEADER,
    STEP_SUFFIX,
    NextRequest,
    UploadReply,
)
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, LEDGER, MODEL, SUMMARY
from fedcore.runs.continuation import check_same_run
from fedcore.runs.event_reader import read_end, read_event
from fedcore.simulation.baselines.trainer import BaselineTrainer
from fedcore.simulation.runner import SimulatedClients
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.strategy.server import answer
from fedcore.worker.errors import SessionLostError
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from fedcore.worker.worker import WorkerLoop
from tests.reference import task
from tests.reference.jobs import STOP_EARLY, nest, site_key, site_policy

_LONGEST_JOB_SECONDS = 1000
"""Virtual time. It includes one round timeout, after which a worker that was rejected twice is
asked again."""
_URL = "http://127.0.0.1:1"
_INJECTED = "an injected failure"
_owner = ContextVar("owner", default=None)

_train_simulated = SimulatedClients.train


def _train_afresh(clients, order, *rest):
    """Forget whom a process has trained in an earlier attempt at this round.

    A client may now decline, or not be sampled.
    """
    process = task.process.get()
    trainings = process.record.trainings
    for key in [
        key
        for key, (worker, _) in trainings.items()
        if (key[1], worker) == (order.round, process._options.index)
    ]:
        del trainings[key]
    return _train_simulated(clients, order, *rest)


def _compare_unrecorded(*arguments, compare=BaselineTrainer.compare):
    """Keep the trainings of the baselines out of the job's record."""
    context = copy_context()
    context.run(task.process.set, None)
    return context.run(compare, *arguments)


def sampling_key(resume):
    """Return the sampling secret of a coordinator after this many restarts."""
    return f"secret {resume}".encode()


def noise_source(charges, values):
    """Return the random bytes for the noise of a tensor of this size, when the ledger has this many
    charges.
    """
    return np.random.default_rng([charges, values]).bytes


@dataclass
class Record:
    """What happened in a job."""

    events: list = field(default_factory=list)
    summary: dict | None = None
    model: dict | None = None
    """The content of the run's model file."""
    best: dict | None = None
    """Likewise for the best model."""
    trainings: dict = field(default_factory=dict)
    """The worker and the epochs of the last training, by client and round."""
    draws: dict = field(default_factory=lambda: defaultdict(set))
    accepted: dict = field(default_factory=lambda: defaultdict(set))
    finished: dict = field(default_factory=dict)
    """The final model and the client state, by client."""
    cohorts: dict = field(default_factory=dict)
    """The members of each secure sum, by round."""
    ledger: list = field(default_factory=list)
    """The coordinator's charges, with client-level privacy."""
    worker_restarts: int = 0
    coordinator_restarts: int = 0
    uploaded_bytes: int = 0
    """What the coordinator has read of all uploads."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop that advances its clock instead of waiting."""

    def __init__(self):
        self.now = 0.0
        selector = selectors.SelectSelector()
        selector.select = self._advance
        super().__init__(selector)

    def _advance(self, timeout):
        assert timeout is not None, "deadlock"
        self.now += timeout
        return []

    def time(self):
        return self.now

    def create_task(self, coroutine, **options):
        created = super().create_task(coroutine, **options)
        if (owner := _owner.get()) is not None:
            owner.tasks.append(created)
        return created

    def run_in_executor(self, executor, function, *args):
        """Take some time before and after the call, so that requests and crashes can fall
        into it.
        """

        async def call():
            await asyncio.sleep(0.01)
            result = function(*args)
            await asyncio.sleep(0.01)
            return result

        return self.create_task(call())


class InlineStrategy:
    """Stands in for `StrategyProcess`. The messages are the real ones."""

    def __init__(self, _entrypoint, _path, _descriptor):
        pass

    def call(self, order, files):
        generators = random.getstate(), np.random.get_state()  # noqa: NPY002 - a step seeds them, and the workers share this process
        given = [bytearray(file.read_bytes() if isinstance(file, Path) else file) for file in files]
        head, bodies = answer(json.loads(json.dumps(asdict(order))), given)
        random.setstate(generators[0])
        np.random.set_state(generators[1])  # noqa: NPY002 - as above
        return json.loads(json.dumps(head)), list(map(bytearray, bodies))

    def close(self):
        pass


def _submit_inline(_pool, function, /, *args):
    future = Future()
    future.set_result(function(*args))
    return future


class Killed(BaseException):
    """Unwinds the thread of a worker that has crashed."""


class WorkerProcess:
    """One start of a worker.

    It is also its transport, with the methods of `fedcore.client.transport.http.HttpClient`.
    """

    def __init__(self, cluster, options):
        self.record = cluster.coordinator.record
        self._cluster = cluster
        self._options = options
        self._send = partial(cluster.request, options.index)
        self.killed = False
        self._dies_when_it_answers = False
        self._resume, self._paused = threading.Lock(), threading.Lock()
        self._resume.acquire()
        self._paused.acquire()
        self._request = self._reply = self._error = self._heartbeat = None

    async def run(self):
        """Run the worker until it exits or is killed."""
        thread = threading.Thread(target=self._main, daemon=True)
        thread.start()
        while self._paused.acquire() and self._request is not None:
            try:
                self._reply, self._error = await self._request, None
            except (Killed, asyncio.CancelledError):
                self.killed = True
            except Exception as error:  # noqa: BLE001 - raised in the worker
                self._error = error
            self._request = None
            self._resume.release()
        thread.join()
        release_locks(self._options.state_dir)

    def _main(self):
        task.process.set(self)
        signals = self.signals = SignalHandler(stop_seconds=0)
        signals.stopping.wait = self._pause
        try:
            with suppress(Killed):
                loop = WorkerLoop(
                    self._options,
                    signals,
                    ReadinessFile(None, 0),
                    extensions=load_worker_extensions(self._options),
                    transport=self,
                    heartbeat=self._connect,
                )
                loop.run()
        finally:
            self._paused.release()

    def _await(self, function, *args):
        """Let the event loop run a coroutine function, and return its result."""
        if not self.killed:
            self._request = function(*args)
            self._paused.release()
            self._resume.acquire()
        if self.killed:
            raise Killed
        if self._error is not None:
            raise self._error
        return self._reply

    def _pause(self, timeout):
        if timeout > 0:
            self._await(asyncio.sleep, 0.5)  # not the timeout itself, which has random jitter
        return False

    def _connect(self, session):
        self._heartbeat = Heartbeat(session, lambda seconds: self._await(asyncio.sleep, seconds))
        return self._heartbeat

    def train(self, client, work):
        """Record a training and let its time pass.

        Return whether the client has trained for this round before, and the fraction of the work
        that it has done. There are ten batches, because a site reports its work in tenths.
        """
        repeated = (client, work.round) in self.record.trainings
        self.record.trainings[client, work.round] = self._options.index, work.epochs
        if not repeated and self._cluster.crashes_after_training(client, work.round):
            self._dies_when_it_answers = True
        if work.time_is_up is None:
            self._heartbeat.work(self._cluster.training_seconds(client, work.round))
            return repeated, 1.0
        for batch in range(1, 11):
            self.spend(client, work.round, 0.1)
            work.report(batch / 10)
            if work.should_stop():
                break
        self.record.trainings[client, work.round] = self._options.index, work.epochs * (batch / 10)
        return repeated, batch / 10

    def spend(self, client, round_number, fraction):
        """Let the time of a fraction of a training pass. A slow client also sends a heartbeat."""
        seconds = self._cluster.training_seconds(client, round_number)
        self._heartbeat.work(fraction * seconds)
        if seconds > 2:
            self._heartbeat.beat()

    def load(self):
        """Let the time pass that a task needs to load its data. Nothing cuts that short."""
        seconds = self._cluster.loading_seconds
        while seconds > 0:
            self._await(asyncio.sleep, min(seconds, 2))
            self._heartbeat.beat()
            seconds -= 2

    def _begin_answer(self):
        self.killed |= self._dies_when_it_answers

    def call(self, method, params, **_timeouts):
        if method == "fedcore.submit":
            self._begin_answer()
        registers = method in {"fedcore.register", "fedcore.challenge"}
        return self._await(
            partial(self._send, registers=registers),
            lambda api: api.rpc(method, list(params), nullcontext),
        )

    def download(self, base, session, into):
        async def get(api):
            _authenticate(api, session)
            found = await api.weights(session, base.version, step=base.href.endswith(STEP_SUFFIX))
            if isinstance(found, UploadRefusal):
                raise HttpStatusError(found.status, found.reply.reason)
            return found.path.read_bytes()

        body = self._await(self._send, get)
        assert len(body) == into.size
        into.buffer[:], into.received = body, len(body)

    def upload(self, round_number, base_id, body, session, headers):
        return self.upload_part(
            round_number,
            base_id,
            body,
            session,
            headers,
            headers[DIGEST_HEADER],
            range(body.nbytes),
        )

    def upload_part(self, round_number, base_id, body, session, headers, digest, part):
        async def put(api, stop=part.stop):
            _authenticate(api, session)
            given = UploadHeaders(
                headers.get(REPORT_HEADER, ""),
                "",
                headers.get(COMPRESSION_HEADER, ""),
                digest,
                part.start,
            )
            incoming = await api.admit_upload(session, round_number, base_id, body.nbytes, given)
            if isinstance(incoming, UploadRefusal):
                if incoming.offset is not None:
                    raise TransientError(incoming.reply.reason, answered=True)
                return incoming.status, incoming.reply
            self.record.uploaded_bytes += stop - part.start
            try:
                incoming.write(memoryview(bytes(body[part.start : stop])))
            except BodyRefusedError:
                refusal = api.discard_upload(incoming)
                return refusal.status, refusal.reply
            if stop < body.nbytes:
                api.pause_upload(incoming)
                return 204, None
            status, reply = await api.accept_upload(incoming, "")
            if reply.result == "accepted" and NEXT_HEADER in headers:
                reply = reply.model_copy(
                    update=vars(
                        await api.next_task(session, NextRequest.parse(headers[NEXT_HEADER]))
                    )
                )
            return status, UploadReply.from_body(reply.to_body())

        self._begin_answer()
        status, reply = self._await(
            partial(self._send, if_lost=partial(put, stop=part.start + len(part) // 3)), put
        )
        if status == 503:
            raise TransientError(reply.reason, answered=True)
        if status not in {201, 204, 409, 413, 422}:
            raise HttpStatusError(status, reply.reason)
        return reply

    def upload_offset(self, round_number, session, digest):
        async def head(api):
            _authenticate(api, session)
            return api.upload_offset(session, round_number, digest)

        return self._await(self._send, head)

    def close(self, reason=""):
        pass

    load_certificates = interrupt = disconnect = close


def _authenticate(api, session):
    if not api.authenticate(session):
        raise HttpStatusError(401, "unknown session")


def release_locks(state_dir):
    """Close the lock files of a worker, as the end of its process would."""
    locks = {
        (status.st_dev, status.st_ino) for status in map(os.stat, Path(state_dir).glob(".*.lock"))
    }
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - paths take several times as long
        with suppress(OSError):
            status = os.fstat(descriptor)
            if (status.st_dev, status.st_ino) in locks:
                os.close(descriptor)


class Heartbeat:
    """Stands in for `HeartbeatThread`.

    Only training takes time, so the worker's own thread sends the heartbeats during `work`.
    """

    def __init__(self, session, sleep):
        self._session, self._sleep = session, sleep
        self.current = None

    @contextmanager
    def activity(self, round_number):
        self.current = Activity(round_number)
        yield self.current

    def work(self, seconds):
        while seconds > 2 and not self.current.superseded.is_set():
            self._sleep(2)
            seconds -= 2
            self.beat()
        if not self.current.superseded.is_set():
            self._sleep(seconds)

    def beat(self):
        try:
            if self.current.round is None:
                self._session.ping()
            else:
                self.current.follow(self._session.heartbeat(self.current.round, 0.5, wait=False))
        except SessionLostError as error:
            self._session.renew(error.session)

    def close(self):
        pass

    def hurry_work(self):
        self.current.is_hurried = True

    stop_work = close


class Server:
    """The coordinator's process."""

    def __init__(self):
        self.api = None
        self.record = Record()
        self.tasks = []
        self.crash = asyncio.Event()

    def spawn(self, coroutine):
        """Start a task that ends with this server, as do all tasks that it starts."""
        context = copy_context()
        context.run(_owner.set, self)
        return context.run(asyncio.create_task, coroutine)

    def kill(self):
        api, self.api = self.api, None
        for each in self.tasks:
            each.cancel()
        if api is not None:
            api._runtime.stop()


class Cluster:
    """The coordinator, the workers, and the network between them.

    It injects the faults and restarts what has crashed.
    """

    def __init__(self, scenario, folder):
        self.coordinator = Server()
        self._scenario, self._folder = scenario, folder
        self.requests = 0
        self.loading_seconds = scenario.faults.loading_seconds
        self._final_requests = defaultdict(itertools.count)
        self._seconds_away = {}
        self._token_key = ""
        options = {"job": folder / "job.json", "run_dir": folder / "run", "host": "127.0.0.1"}
        self._attempts = defaultdict(lambda: itertools.count(1))
        if "workers.sites" in scenario.spec:
            create_key(folder / "token.key")
            options["token_key"], self._token_key = (
                folder / "token.key",
                read_key(folder / "token.key"),
            )
        self._options = CoordinatorOptions(**options)
        self._options.run_dir.mkdir(exist_ok=True)

    def training_seconds(self, client, round_number):
        """Return times that differ by less than the default grace period, so that only slow clients
        miss a round.
        """
        usual = random.Random(f"{self._scenario.seed}:{client}:{round_number}").uniform(0.6, 1.4)
        return usual + self._scenario.faults.slow.get((client, round_number), 0.0)

    def crashes_after_training(self, client, round_number):
        return (client, round_number) in self._scenario.faults.crashes_after_training

    async def run(self):
        """Run the job to its end, and continue it if the faults have ended it."""
        spec, run_dir = self._scenario.spec, self._options.run_dir
        faults = self._scenario.faults
        at_first = (
            STOP_EARLY
            if faults.stops_early
            else {"rounds": faults.first_rounds}
            if faults.first_rounds
            else {}
        )
        while True:
            self._options.job.write_text(
                json.dumps({"name": "random", "spec": nest(spec | at_first)})
            )
            check_same_run(read_job_input(self._options.job).job, run_dir)
            await self._run_once()
            end = read_end(run_dir)
            first_ends = {"NoImprovement" if faults.stops_early else "Completed", "Diverged"}
            if (
                end is not None
                and at_first
                and (end.reason in first_ends or "needs the metric" in end.message)
            ):
                at_first = {}
            elif end is None or end.message != _INJECTED:
                return

    async def _run_once(self):
        coordinator = asyncio.create_task(self._coordinate())
        workers = [
            asyncio.create_task(self._supervise(index))
            for index in range(self._scenario.spec["workers.replicas"])
        ]
        await asyncio.wait([coordinator], timeout=_LONGEST_JOB_SECONDS)
        await asyncio.wait(workers, timeout=0.1)
        for each in (coordinator, *workers):
            each.cancel()
        for outcome in await asyncio.gather(coordinator, *workers, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    async def _coordinate(self):
        server = self.coordinator

        async def start():
            # Each coordinator runs on a new machine.
            if "coordinator.checkpoint.url" in self._scenario.spec:
                shutil.rmtree(self._options.run_dir)
                self._options.run_dir.mkdir()
            options = self._options
            job_input = read_job_input(options.job)
            storage = make_storage(options, job_input)
            storage.open()
            opener = RunOpener(options, job_input, storage)
            runtime, resumed, initial = opener.open(read_trackers(options.tracker))
            server.api = Api(runtime, self._token_key)
            runtime.start(resumed, initial)
            runtime.done.add_done_callback(lambda _: server.crash.set())
            return runtime

        while True:
            server.crash = asyncio.Event()
            try:
                runtime = await server.spawn(start())
                await server.crash.wait()
                if runtime.engine.end is not None:
                    await asyncio.sleep(0.01)  # for the last replies
                    return
            finally:
                server.kill()
            await asyncio.sleep(1)
            server.record.coordinator_restarts += 1

    async def _supervise(self, index):
        for _ in range(9):
            options = self._worker_options(index, next(self._attempts[index]))
            process = WorkerProcess(self, options)
            await process.run()
            if not process.killed or asyncio.current_task().cancelling():
                return
            # A site has no attempts, so its last process must count as lost.
            least_seconds = 16 if options.site else 0.7
            await asyncio.sleep(max(self._seconds_away.pop(index, 0), least_seconds))
            self.coordinator.record.worker_restarts += 1

    def _worker_options(self, index, attempt):
        spec = self._scenario.spec
        options = {
            "coordinator": _URL,
            "index": index,
            "attempt": attempt,
            "state_dir": self._folder / f"state-{index}",
        }
        if index < len(spec.get("workers.sites", ())):
            key = self._folder / f"site-{index}.key"
            create_secret(
                key,
                site_key(index).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
            )
            options |= {
                "site": f"site-{index}",
                "site_key": key,
                "coordinator_key": public_text(coordinator_key(self._token_key)),
            }
            options |= {"attempt": 1, "colluding": 0}  # it demands no more than the job does
            options |= {"approve_rollback": self._scenario.faults.approved_rollback}
            if policy := site_policy(self._scenario):
                options |= {"policy": self._folder / "site.json", "job": "random"}
                options["policy"].write_text(json.dumps(policy))
        elif self._token_key:
            options["token_file"] = self._folder / f"worker-{index}.token"
            options["token_file"].write_text(make_token(self._token_key, index, attempt))
        if "task.analysis" in spec:
            entrypoint = BUILT_IN_ANALYSES[spec["task.analysis"]].task
        else:
            entrypoint = spec.get("task.script.path") or spec["task.entrypoint"]
        return WorkerOptions(entrypoint=entrypoint, **options)

    async def request(self, index, handle, *, registers=False, if_lost=None):
        """Deliver a request and its reply, unless a fault prevents it.

        ``if_lost`` then delivers the beginning of an upload.

        Registrations are spared: a worker that is still loading is not sampled, so the sample would
        depend on timing.
        """
        server = self.coordinator
        faults, number = self._scenario.faults, None if registers else self.requests
        self.requests += not registers
        handle = if_lost if number in faults.lost_requests else handle
        if server.api is None or handle is None:
            raise TransientError("connection refused")
        if not registers and server.api._runtime.engine.stage is Stage.EVALUATING:
            self._kill_in_final_evaluation(index)
        # At once, or before, during or after a checkpoint that this request may cause.
        if number in faults.coordinator_crashes:
            asyncio.get_running_loop().call_later(
                (0, 0.005, 0.015, 0.03)[number % 4], self.coordinator.crash.set
            )
        if number in faults.failures and _can_fail(server.api._runtime.engine):
            server.api._runtime.handle(EndJob(EndReason.DEADLINE_EXCEEDED, _INJECTED))
        if number in faults.worker_crashes and number % 2:
            raise Killed
        try:
            reply = await server.spawn(handle(server.api))
        except asyncio.CancelledError:
            if asyncio.current_task().cancelling():
                raise
            raise TransientError("connection reset") from None
        if number in faults.worker_crashes:
            raise Killed
        if number in faults.lost_replies or handle is if_lost:
            raise TransientError("connection reset")
        return reply

    def _kill_in_final_evaluation(self, index):
        """Count a worker's request, and kill the worker if its time has come."""
        survived_requests, seconds = self._scenario.faults.final_kills.get(index, (None, 0))
        if next(self._final_requests[index]) == survived_requests:
            self._seconds_away[index] = seconds
            raise Killed


def _can_fail(engine):
    """Once its last round has closed, a job that is told to end succeeds, and waits for no final
    evaluation.
    """
    return engine.stage not in FINAL_STAGES and not (
        engine.stage is Stage.CLOSING and engine.version == engine.spec.rounds - 1
    )


def needs_missing_studies(scenario):
    """Return whether a job has sites, whose workers cannot start in a checkout without studies/."""
    return "workers.sites" in scenario.spec and locate_extension() is None


def new_store():
    """Return the bucket of a job that has one."""
    from obstore.store import MemoryStore  # `make devices` runs without that extra

    return MemoryStore()


def run_job(scenario, folder: Path) -> Record:
    """Run a job in an empty folder, which has its start file if it needs one."""
    if needs_missing_studies(scenario):
        pytest.skip("a job with sites needs the studies")
    loop, run_dir, starts = VirtualTimeLoop(), folder / "run", itertools.count()

    def add_known_noise(total, *args, **options):
        return add_noise(
            total,
            *args,
            **options,
            source=noise_source(len(read_ledger(run_dir / LEDGER)), total.size),
        )

    def close_round(aggregator, version, state, sync, masked=None, close=Aggregator.finish):
        if masked is not None:
            cluster.coordinator.record.cohorts[version] = [
                list(part.cohort.by_index) for part in masked.parts
            ]
        return close(aggregator, version, state, sync, masked)

    with ExitStack() as stack:
        stack.callback(loop.close)
        stack.enter_context(patch.object(Aggregator, "finish", close_round))
        # Every other job is treated like one with a large model, whose sums are partly in a file.
        if scenario.seed % 2:
            limits = {"SUM_MEMORY_BYTES": 600, "MAX_WAITING_UPDATES": 1, "_WORTH_A_THREAD_BYTES": 0}
            stack.enter_context(patch.multiple("fedcore.coordinator.aggregator", **limits))
        stack.enter_context(
            patch("fedcore.coordinator.start_or_resume.StrategyProcess", InlineStrategy)
        )
        if "coordinator.checkpoint.url" in scenario.spec:
            stack.enter_context(
                patch("fedcore.runs.object_storage.bucket.open_store", return_value=new_store())
            )
        # At each start of a worker, it would take a second to hash all tests, and all of FedCore.
        stack.enter_context(patch("fedcore.worker.gate.read_code", return_value={}))
        stack.enter_context(patch.object(time, "monotonic", loop.time))
        for name in ("fsync", "fdatasync"):
            stack.enter_context(patch.object(os, name, lambda _descriptor: None, create=True))
        stack.enter_context(patch.object(ThreadPoolExecutor, "submit", _submit_inline))
        stack.enter_context(patch.object(SimulatedClients, "train", _train_afresh))
        stack.enter_context(patch.object(BaselineTrainer, "compare", _compare_unrecorded))
        stack.enter_context(
            patch.object(curator, "secure_bytes", lambda _count: sampling_key(next(starts)))
        )
        stack.enter_context(patch.object(curator, "add_noise", add_known_noise))
        # The validation sets are so small that the real noise would hide any error.
        stack.enter_context(patch.object(metrics, "add_noise", lambda sums, *_: sums))
        stack.enter_context(
            patch(
                "fedcore.privacy.budget.noisy_metrics",
                lambda *args: metrics.noisy_metrics(*args[:-1], noise=0.0),
            )
        )
        cluster = Cluster(scenario, folder)
        loop.run_until_complete(cluster.run())
    crashes = scenario.faults.worker_crashes | scenario.faults.coordinator_crashes
    assert scenario.is_random or all(number < cluster.requests for number in crashes), (
        f"the job had only {cluster.requests} requests"
    )
    record = cluster.coordinator.record
    record.ledger = read_ledger(run_dir / LEDGER) if (run_dir / LEDGER).exists() else []
    record.events = [
        json.loads(line)
        for line in (run_dir / EVENTS).read_bytes().splitlines(keepends=True)
        if read_event(line)
    ]
    if (run_dir / SUMMARY).exists():
        record.summary = json.loads((run_dir / SUMMARY).read_bytes())
    if (run_dir / MODEL).exists():
        record.model = load_file(run_dir / MODEL)
        record.best = load_file(run_dir / BEST_MODEL) if (run_dir / BEST_MODEL).exists() else None
    return record
