"""A relay: one worker of a job, and the coordinator of the devices behind it. Its update is the mean of theirs (docs/guides/relays.md).

The worker's loop runs in the main thread, with a `DeviceRunner` in place of a task. Engine and server run in a thread with an event loop.

References
----------
Liu, Zhang, Song and Letaief, Client-Edge-Cloud Hierarchical Federated Learning, ICC 2020, arXiv:1905.06641, with one round at the edge for
each round of the job.
"""

from __future__ import annotations

import asyncio
import shutil
import threading
import time
from typing import TYPE_CHECKING, Any, TypeVar, cast

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.addresses import host_port
from fedcore._util.process.log import log_event, log_failure
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.request import Call, RequestFile, model_file
from fedcore.aggregation.tensors.validation import Rejected, check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Abilities
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.coordinator.api import Api
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.main import raise_file_limit
from fedcore.coordinator.metrics.counters import Counters
from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.server.server import HttpServer
from fedcore.coordinator.startup import read_certificate, read_token_key
from fedcore.coordinator.storage.checkpoints import CheckpointStore
from fedcore.coordinator.storage.event_log import EventLog
from fedcore.coordinator.storage.spool import Spool, Upload
from fedcore.engine import messages as msg
from fedcore.engine.state import GlobalModel, Stage
from fedcore.protocol.conflicts import PARTIAL_SUM, RELAY, UNSUMMED_REPLIES, Conflict, find_conflict
from fedcore.protocol.messages import MAX_SAMPLES, TaskKind, UpdateReport
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import SPOOL, VERSIONS
from fedcore.protocol.strategy import DECLINED
from fedcore.relay.counted import CountedUpdates
from fedcore.relay.engine import RelayEngine
from fedcore.spec import Spec
from fedcore.worker import main as worker
from fedcore.worker.errors import ModelGoneError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from fedcore.client.activity import Activity
    from fedcore.engine.membership import Worker
    from fedcore.protocol.messages import TaskOrder, Welcome
    from fedcore.relay.options import RelayOptions
    from fedcore.worker.heartbeat import HeartbeatThread


T = TypeVar("T")
_LOOK_SECONDS = 0.02
_CERTIFICATE_SECONDS = 1.0


def run(options: RelayOptions) -> int:
    """Run a relay to its end and return the exit code, which has the same meaning as a worker's. Call it once, from the main thread."""
    raise_file_limit()
    return worker.run(options, DeviceRunner(options))


def _start_event_loop() -> Callable[[Coroutine[Any, Any, Any]], Any]:
    """Start an event loop in a thread, and return a function that runs a coroutine in it."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="devices", daemon=True).start()
    return lambda work: asyncio.run_coroutine_threadsafe(work, loop).result()


class DeviceRunner:
    """Has the devices do what a `TaskRunner` has the task do (`fedcore.worker.assembly.Devices`)."""

    def __init__(
        self,
        options: RelayOptions,
        *,
        run: Callable[[Coroutine[Any, Any, Any]], Any] | None = None,
        server: Callable[..., HttpServer] = HttpServer,
    ) -> None:
        self._options = options
        self._run = run or _start_event_loop()
        """Runs a coroutine in the event loop that serves the devices, and returns its result."""
        self._create_server = server
        self._server: HttpServer | None = None
        self._known: dict[int, Worker] = {}
        """The latest registration of each device. An absent device may be back in the next round."""
        self._abilities = Abilities()

    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return cast("T", self._run(work))
        except StartupError as error:
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, str(error))) from error

    def start(self, welcome: Welcome, state_dir: Path, heartbeat: HeartbeatThread) -> None:
        """Serve the devices, and return when enough of them are ready."""
        self._heartbeat = heartbeat
        self._history_file = state_dir / "counted.json"
        # A site policy and secure aggregation limit what is revealed, and know only one sample count for all metrics.
        self._reveals_counts = self._options.policy is None and welcome.masking is None
        self._call(self._start(welcome, state_dir / "devices"))

    @property
    def max_norm(self) -> float | None:
        """The limit on the norm of a device's update (``--max-norm``), if there is one."""
        return self._options.max_norm

    @property
    def abilities(self) -> Abilities:
        """The combined abilities of all devices that have ever registered."""
        return self._call(self._count())

    def initialize(self, order: TaskOrder) -> tuple[WeightsFile, UpdateReport]:
        """Have one device create the initial weights."""
        report = self._call(self._carry_out(order, None))
        if self._heartbeat.current.superseded.is_set():
            raise ModelGoneError
        return WeightsFile(self._read_version(0)), report

    def train(self, order: TaskOrder, file: WeightsFile, activity: Activity, request: RequestFile | None = None) -> UpdateReport:
        """Have the devices train from the weights in ``file`` or answer the ``request``, and write the aggregate to ``file``."""
        needs_all = request is not None and request.call.needs_all
        if request is not None and (conflict := _find_conflict(request.call)) is not None:
            reason = f"{DECLINED}: {conflict.refusal}"
            return UpdateReport(base="" if order.base is None else order.base.id, declined=reason)
        report = self._call(self._carry_out(order, file if request is None else request.file, needs_all=needs_all))
        if not (activity.superseded.is_set() or report.declined):
            file.overwrite(WeightsFile(self._read_version(order.round)).tensors())
        return report

    def evaluate(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Have the devices evaluate the weights in ``file``."""
        return self._call(self._carry_out(order, file))

    def finish(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Write the final weights to the model file, and give them to the devices that want them. An error is reported."""
        report = UpdateReport(base="" if order.base is None else order.base.id)
        if any(TaskKind.FINISH in device.kinds for device in self._known.values()):
            report = self._call(self._carry_out(order, file))
        if self._options.model_file is not None:
            try:
                write_atomically(self._options.model_file, model_file(file).body, mode=0o600)
            except OSError as error:
                log_failure("model_not_written", error)
                return report.model_copy(update={"declined": "the relay cannot write its model file; see its log"})
        return report

    def close(self, status: ExitStatus) -> None:
        """Tell the devices if the job has ended. Otherwise they wait for the relay's next start."""
        self._call(self._close(status))

    def _read_version(self, version: int) -> bytearray:
        return bytearray(self._runtime.versions.path(version).read_bytes())

    # -- in the thread of the event loop ---------------------------------------------------------------------------------------------------

    async def _start(self, welcome: Welcome, folder: Path) -> None:
        options = self._options
        key, self._certificate = read_token_key(options.token_key), read_certificate(options.tls_cert, options.tls_key)
        shutil.rmtree(folder, ignore_errors=True)  # the devices resend whatever an earlier process had collected
        self._engine = RelayEngine(
            _make_spec(options, welcome), _read_history(self._history_file, welcome.run_id), asyncio.get_running_loop().time()
        )
        files = CheckpointStore(folder / VERSIONS, keep=2), EventLog(folder), Spool(folder / SPOOL)
        self._runtime = Runtime(self._engine, *files, None, Counters(), ScrapeTracker())
        tls = None if self._certificate is None else self._certificate.context
        server = self._create_server(options.host, options.port, Api(self._runtime, key), tls=tls)
        try:
            await server.start()
        except OSError as error:
            raise StartupError(f"--port: cannot listen on {host_port(options.host, options.port)}: {error.strerror}") from None
        self._server = server
        self._renew_certificate(server)
        log_event("listening", url=server.url, devices=options.devices, required=self._engine.required)
        self._runtime.start(None, None)
        await self._await_rest()

    def _renew_certificate(self, server: HttpServer) -> None:
        if self._certificate is not None:
            if self._certificate.renewed():
                server.tls = self._certificate.context
            asyncio.get_running_loop().call_later(_CERTIFICATE_SECONDS, self._renew_certificate, server)

    async def _count(self) -> Abilities:
        live = list(self._engine.members.live())
        self._known |= {device.index: device for device in live}
        known = self._known.values()
        own = set() if self._options.model_file is None else {TaskKind.FINISH}
        self._abilities = Abilities(
            samples=min(sum(device.samples for device in known), MAX_SAMPLES),
            eval_samples=min(sum(device.eval_samples for device in known), MAX_SAMPLES),
            tasks=frozenset(kind for device in known for kind in device.kinds) - {TaskKind.SUM} | own,
            fingerprint=max((device.fingerprint for device in live), default=self._abilities.fingerprint),
            samples_unknown=any(device.samples_unknown for device in known),
            eval_samples_unknown=any(device.eval_samples_unknown for device in known),
            whole_epochs=any(device.whole_epochs for device in known),
        )
        return self._abilities

    async def _carry_out(self, order: TaskOrder, file: WeightsFile | None, *, needs_all: bool = False) -> UpdateReport:
        began = time.monotonic()
        base = None if file is None else await self._store(file, order.round - (order.kind is TaskKind.TRAIN))
        await self._await_rest()
        self._runtime.carry_out(self._engine.follow(order, base, asyncio.get_running_loop().time(), needs_all=needs_all))
        await self._await_rest()
        report = self._engine.report
        await asyncio.to_thread(write_atomically, self._history_file, self._engine.history.model_dump_json().encode())
        if not self._reveals_counts:
            complete = {name: value for name, value in report.metrics.items() if name not in report.metric_samples}
            trained = {name: value for name, value in report.train_metrics.items() if name not in report.train_metric_samples}
            counts: dict[str, object] = {"metric_samples": {}, "train_metric_samples": {}, "loss_samples": None}
            report = report.model_copy(update={"metrics": complete, "train_metrics": trained, **counts})
        # A device may have joined since the relay registered.
        samples = min(report.samples, MAX_SAMPLES if self._abilities.samples_unknown else self._abilities.samples)
        return report.model_copy(update={"samples": samples, "seconds": time.monotonic() - began})

    async def _store(self, file: WeightsFile, version: int) -> GlobalModel:
        """Store the weights as the global model that devices download and train from."""
        size = file.body.nbytes
        copy = self._runtime.spool.take(size)
        await asyncio.to_thread(copy.write, file.body)
        checked = await asyncio.to_thread(check_file, copy.readinto_at, size, any_values=True)
        if isinstance(checked, Rejected):
            raise WeightsFormatError(f"cannot use the downloaded weights: {checked.detail}")
        written = await self._runtime.aggregator.adopt(Upload("base", "", version, copy, checked, size, 0.0), {}, version)
        return GlobalModel(version, written.stored.base, size)

    async def _await_rest(self) -> None:
        """Wait until the engine has no task. Poll, because other threads cancel tasks."""
        engine, activity = self._engine, self._heartbeat.current
        while engine.end is None and engine.stage is not Stage.BETWEEN:
            if activity.superseded.is_set() and engine.stage is Stage.STARTING:
                raise WorkerExitError(ExitStatus(ExitReason.LEFT, "stopped, replaced or cut off before its devices were ready"))
            if activity.superseded.is_set() or engine.lacks_devices:
                self._runtime.carry_out(engine.give_up(asyncio.get_running_loop().time()))
            elif engine.round is not None:
                activity.done = round(engine.round.done, 1)
            await asyncio.sleep(_LOOK_SECONDS)
        if engine.end is not None:  # the message may quote a device, so it stays in this log
            raise WorkerExitError(
                ExitStatus(ExitReason.CRASHED, f"its devices have failed: {engine.end.reason}", detail=engine.end.message)
            )

    async def _close(self, status: ExitStatus) -> None:
        if self._server is None:
            return
        if status.reason in {ExitReason.STOPPED, ExitReason.RETIRED}:
            reason = next((one for one in EndReason if status.message.endswith(f": {one}")), EndReason.COMPLETED)
            self._runtime.handle(msg.EndJob(reason, status.message))
        if self._engine.end is not None:
            await self._runtime.done  # at most three heartbeats
        await self._server.close(drain_seconds=1.0)  # for the responses that notify them
        self._runtime.stop()


def _find_conflict(call: Call) -> Conflict | None:
    """Return why a relay cannot answer a request, or None."""
    applies = {UNSUMMED_REPLIES: not call.is_additive, PARTIAL_SUM: "sum" in call.reductions and not call.needs_all}
    return find_conflict([RELAY, *(option for option in applies if applies[option])])


def _read_history(path: Path, run_id: str) -> CountedUpdates:
    """Return what an earlier process of this relay has saved during this run."""
    saved = CountedUpdates.model_validate_json(path.read_bytes()) if path.exists() else None
    return saved if saved is not None and saved.run_id == run_id else CountedUpdates(run_id=run_id)


def _make_spec(options: RelayOptions, welcome: Welcome) -> Spec:
    """Return the settings of the devices in the form that the server and the aggregator read.

    The entrypoints and ``rounds`` are required fields without effect here.
    """
    spec = {
        "task": {"entrypoint": "of_the:devices", "parameters": welcome.parameters},
        "rounds": 1,
        "seed": welcome.seed,
        "workers": {"replicas": options.devices, "maxSamples": options.max_samples},
        "quorum": {"percent": options.quorum_percent, "graceSeconds": options.grace_seconds},
        "aggregation": {"maxNorm": options.max_norm},
        "startupDeadlineSeconds": options.startup_deadline_seconds,
    }
    strategy = None if welcome.methods is None else {"entrypoint": "of_the:coordinator", "methods": welcome.methods}
    return Spec.model_validate({**spec, "strategy": strategy})
