"""The worker's session with the coordinator: every call it makes.

Each message passes the gate first.

A request that fails temporarily is repeated by `Retries`. An error that a retry does not fix is
raised as `WorkerExitError`. After a restart the coordinator does not know the session: the calls
raise `SessionLostError`, and the caller has to `renew` the session and ask for an order again.
"""

from __future__ import annotations

import threading
import time
import uuid
from contextlib import closing
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from pydantic import ValidationError

from fedcore._util.process.log import log_event
from fedcore.client.activity import Abilities
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ASKED_TO_STOP, ExitReason, ExitStatus, after_fault
from fedcore.client.transport.errors import (
    CaFileError,
    HttpStatusError,
    TransientError,
    UploadBlockedError,
    WrongCoordinatorError,
)
from fedcore.client.transport.http import Download, HttpClient
from fedcore.client.transport.observer import Observer
from fedcore.client.transport.uploads import BodyLimit, OutgoingUpload, UploadHold
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import (
    COMPRESSION_HEADER,
    MAX_LOG_BYTES,
    MAX_WAIT_SECONDS,
    NEXT_HEADER,
    OWN_CLIENT,
    PROTOCOL,
    REPORT_HEADER,
    Base,
    FaultCode,
    HeartbeatReply,
    Hello,
    NextReply,
    NextRequest,
    Order,
    OrderKind,
    SubmitReply,
    UpdateReport,
    UploadReply,
    Welcome,
)
from fedcore.protocol.methods import method_label
from fedcore.protocol.reasons import Result
from fedcore.protocol.sums import TotalReply, TotalRequest
from fedcore.protocol.wire import Message, to_struct
from fedcore.version import build_version
from fedcore.worker.contract import find_breach
from fedcore.worker.errors import ModelGoneError, SessionLostError
from fedcore.worker.gate import HeartbeatProgress
from fedcore.worker.retries import Retries

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from fedcore._util.files.scratch import Buffer
    from fedcore.client.lifecycle import Contribution
    from fedcore.client.options import WorkerOptions
    from fedcore.worker.gate import Gate
    from fedcore.worker.readiness import ReadinessFile
    from fedcore.worker.saved_work.state_saver import StateSaver
    from fedcore.worker.signals import SignalHandler


Transport: TypeAlias = HttpClient
SiteProof: TypeAlias = "Callable[[WorkerOptions, Transport], str]"
"""Verifies the coordinator, and returns the token with which the worker of a site registers."""
T = TypeVar("T")
Reply = TypeVar("Reply", bound=Message)

_LEAVE_SECONDS = 5.0
_LOG_SECONDS = 10.0
_PLACE_POLL_SECONDS = 1.0
_MIN_POLL_SECONDS = 0.1
"""Minimum interval between polls that return no order, however quickly the coordinator responds."""
_NEXT_SECONDS = 1.0
"""How long the coordinator may hold its response to a report, so as to attach the next order. The
wait is short because it delays a shutdown, and because longer rounds gain little from saving two
requests.
"""


class Session:
    """Makes calls to the coordinator; several threads may use it.

    Parameters
    ----------
    options : WorkerOptions
        The worker's identity, and how long to retry.
    gate : Gate
        Clears each message.
    signals : SignalHandler
        Once the worker is stopping, calls are no longer retried.
    ready : ReadinessFile
        Refreshed whenever the coordinator responds.
    observer : Observer, optional
        Notified of registrations and requests, for metrics.
    instance : str, optional
        See `Hello.instance`. By default, a random one.
    client : Transport, optional
        Sends the requests. By default, HTTP to ``options.coordinator``.
    prove_site : SiteProof, optional
        Required if the options have a site's key.
    """

    def __init__(
        self,
        options: WorkerOptions,
        gate: Gate,
        signals: SignalHandler,
        ready: ReadinessFile,
        observer: Observer | None = None,
        instance: str = "",
        client: Transport | None = None,
        prove_site: SiteProof | None = None,
    ) -> None:
        """Set up the transport and the policy for retries. Nothing is sent yet."""
        self._prove_site = prove_site
        self._observer = observer or Observer()
        self._options = options
        self._gate = gate
        self._client = client or HttpClient(
            options.coordinator, options.ca_file, self._observer, options.fingerprint
        )
        self._leaving = signals.leaving
        self._stopping = signals.stopping
        self._ready = ready
        self._instance = instance or uuid.uuid4().hex
        self._abilities = Abilities()
        self._welcome: Welcome | None = None
        self._breach: ExitStatus | None = None
        """Set once a welcome has contradicted the first one. Every later call then ends the
        worker."""
        self._last_replies: dict[str, NextReply] = {}
        """The response to the last report, keyed by its session. It may contain the next order."""
        self._attached: dict[tuple[str, str | None], bytes] = {}
        """The file that was attached to the current order, keyed by model checksum and download
        path."""
        self.cached_version: int | None = None
        """Version of the global model that the worker has cached, and to which it can apply a
        delta."""
        self.totals: str | None = None
        """See `Hello.totals`."""
        self._body_limit = BodyLimit()
        self._registering = threading.Lock()
        self._retries = Retries(options, signals, ready)

    @property
    def welcome(self) -> Welcome:
        """The response to the last registration."""
        assert self._welcome is not None, "register first"
        return self._welcome

    @property
    def id(self) -> str:
        """The secret that identifies the session."""
        return self.welcome.session

    # -- calls, in the order in which a worker makes them ------------------------------------------

    def load_certificates(self) -> None:
        """Load the trusted certificates now, to find a wrong ``--ca-file`` at the start."""
        try:
            self._client.load_certificates()
        except CaFileError as error:
            raise WorkerExitError.invalid(str(error)) from error

    def register(self, abilities: Abilities, stalled: str = "") -> Welcome:
        """Register, or register again with other abilities.

        For ``stalled``, see `Hello.stalled`.
        """
        with self._registering:
            self._abilities = abilities
            return self._register(stalled)

    def renew(self, lost: str) -> None:
        """Register again, unless another thread has already replaced the ``lost`` session."""
        with self._registering:
            if self.id == lost:
                log_event("session_lost", run_id=self.welcome.run_id)
                self._stopping.wait(_MIN_POLL_SECONDS)  # in case the next one is lost at once
                self._register()

    def ask_for_sum(self, request: TotalRequest) -> TotalReply:
        """Ask for a sum across sites, or add to it."""
        return self._call(TotalReply, "fedcore.sum", self._gate.clear_sum(request).to_wire())

    def next_task(self) -> Order:
        """Return the next order; wait for one up to a heartbeat interval."""
        # Forget the model that came with the previous order.
        self._attached = {}
        # The response to the last report may have brought the order, and its model.
        reply = self._last_replies.pop(self.id, None)
        if reply is not None and reply.task is not None:
            if reply.task.base is not None:
                download_path = reply.attached
                self._attached[reply.task.base.id, download_path] = reply.weights
            self._ready.refresh()
            return reply.task

        wait = self._poll_seconds()
        began = time.monotonic()
        # The coordinator gets `wait` as an argument, and the transport adds it to its timeout.
        order = self._call(Order, "fedcore.next_task", wait, wait_seconds=wait, interruptible=True)
        # If the coordinator has answered early without an order, pause to avoid a tight loop.
        if order.kind is OrderKind.WAIT:
            self._stopping.wait(_MIN_POLL_SECONDS - (time.monotonic() - began))
        return order

    def download(self, base: Base, buffer: Buffer | None = None) -> Buffer:
        """Download a global model, reusing ``buffer`` if it has the right size.

        No request is made if the model came with the order.

        Raises
        ------
        ModelGoneError
            The version no longer exists.
        """
        # Without a fitting buffer, take memory only as bytes arrive, whatever size is announced.
        if buffer is None or len(buffer) != base.bytes:
            buffer = bytearray()
        into = Download(base.bytes, buffer)
        attached = self._attached.pop((base.id, base.href), None)
        if attached is not None and len(attached) == base.bytes:
            into.buffer[:] = attached
            return into.buffer
        session = self.id
        try:
            self._retry("get_weights", lambda: self._client.download(base, session, into))
        except HttpStatusError as error:
            if error.status in {HTTPStatus.NOT_FOUND, HTTPStatus.GONE}:
                raise ModelGoneError from error
            raise self._error_for_status(error, session) from error
        return into.buffer

    def heartbeat(
        self, round_number: int, done: float, *, wait: bool, saved: float = 0.0
    ) -> HeartbeatReply:
        """Report progress in a round: the fractions that are done, and that are in a checkpoint.

        With ``wait``, return when the round is over or after a heartbeat interval.
        """
        wait_seconds = self._poll_seconds() if wait else 0.0
        progress = self._gate.clear_progress(HeartbeatProgress(round_number, done, saved))
        params = [round_number, progress.done, wait_seconds]
        if progress.saved:
            params.append(progress.saved)
        return self._call(HeartbeatReply, "fedcore.heartbeat", *params, wait_seconds=wait_seconds)

    def training(self) -> AbstractContextManager[None]:
        """Return a context for work that an outage must not cost; see `Retries.protect_work`."""
        return self._retries.protect_work()

    def ping(self) -> None:
        """Show that the worker is alive, outside of any round."""
        self._call(Message, "fedcore.status")

    def send(
        self,
        order: Order,
        answer: Contribution,
        busy: AbstractContextManager[object],
        saver: StateSaver,
    ) -> tuple[SubmitReply, float]:
        """Send the answer to an order. An upload ends only once ``saver`` has saved its state.

        Return the reply and the seconds of the upload, during which ``busy`` sends heartbeats.
        """
        began = time.monotonic()
        uploaded = None
        with busy:
            report = self._gate.clear_report(order, answer)
            if answer.body is not None:
                hold = self._hold_until_saved(order.round, saver)
                uploaded = self._upload(order.round, answer.body, report, answer.compression, hold)
        seconds = time.monotonic() - began
        if uploaded is None:
            return self._submit(order.round, report, upload_id=""), seconds

        # The time for which the coordinator held its response back is not part of the upload.
        seconds = max(seconds - (uploaded.waited_seconds or 0.0), 0.0)
        # An upload ID means that the coordinator has the weights, and still needs the report.
        if uploaded.upload:
            return self._submit(order.round, report, upload_id=uploaded.upload), seconds
        # Otherwise the upload has carried the report or was refused, so its reply is final.
        result = uploaded.result or Result.REJECTED
        return SubmitReply(result=result, reason=uploaded.reason), seconds

    def _hold_until_saved(self, round_number: int, saver: StateSaver) -> UploadHold:
        # Unlike a mere sign of life, a heartbeat for the round extends its default time limit.
        report_busy = partial(self.heartbeat, round_number, done=1.0, wait=False)
        return UploadHold(is_released=saver.is_saved, wait=partial(saver.wait, report_busy))

    def _upload(
        self,
        round_number: int,
        body: memoryview,
        report: UpdateReport,
        compression: str,
        hold: UploadHold,
    ) -> UploadReply:
        """Upload the weights of an update with their report.

        If the reply has an ``upload`` id, the report has to be submitted as well.
        """
        welcome = self.welcome
        session = welcome.session
        limit = self._body_limit if welcome.resumable_uploads else None
        headers = self._upload_headers(report, compression)
        upload = OutgoingUpload(
            self._client, round_number, report.base, body, session, headers, limit, hold
        )

        def attempt() -> UploadReply | None:
            """Send the next bytes. Return None if the upload is still incomplete."""
            # After an interruption, ask with a heartbeat whether the round is still open. The
            # coordinator may have refused the upload before its end, which some proxies do not
            # report.
            if upload.interrupted and self.heartbeat(round_number, done=1.0, wait=False).superseded:
                return UploadReply(
                    result=Result.STALE, reason="the round was closed during the upload"
                )
            if self.id != session:
                raise SessionLostError(session)
            return upload.advance()

        reply = None
        try:
            while reply is None:  # progress resets the backoff
                reply = self._retry("put_upload", attempt)
        except UploadBlockedError as error:
            self._observer.request_ended("put_upload", "failed")
            raise WorkerExitError.invalid(str(error)) from error
        except HttpStatusError as error:
            raise self._error_for_status(error, session) from error
        self._remember_next_order(session, reply)
        return reply

    def _upload_headers(self, report: UpdateReport, compression: str) -> dict[str, str]:
        headers = {NEXT_HEADER: self._next_request().model_dump_json(exclude_none=True)}
        # A report that is too long for a header is submitted after the upload.
        report_header = report.to_header()
        if report_header:
            headers[REPORT_HEADER] = report_header
        if compression:
            headers[COMPRESSION_HEADER] = compression
        return headers

    def _submit(self, round_number: int, report: UpdateReport, upload_id: str) -> SubmitReply:
        """Send a report by itself, or after the upload with this ID."""
        session = self.id
        report = report.model_copy(update={"upload": upload_id})
        update = to_struct(report, defaults=False) | {"next": self._next_request().to_wire()}
        reply = self._call(SubmitReply, "fedcore.submit", round_number, update)
        self._remember_next_order(session, reply)
        return reply

    def _next_request(self) -> NextRequest:
        if self._leaving.is_set():
            return NextRequest(wait_seconds=0.0)
        # The response comes before a heartbeat is due, see `HeartbeatThread`.
        return NextRequest(
            wait_seconds=min(_NEXT_SECONDS, self.welcome.heartbeat_seconds / 4),
            model=True,
            kept=self.cached_version,
        )

    def _remember_next_order(self, session: str, reply: NextReply) -> None:
        self._last_replies = {session: reply}
        if reply.weights:
            self._observer.transferred("received", len(reply.weights))

    def leave(self, status: ExitStatus) -> None:
        """Tell the coordinator that this worker leaves the job.

        Only one short attempt is made; if it fails, the coordinator notices a little later.
        """
        if self._welcome is None:
            return
        self._observer.disconnected()
        try:
            self._client.call(
                "fedcore.leave",
                (self.id, self._gate.clear_exit(status)),
                answer_seconds=_LEAVE_SECONDS,
            )
        except (TransientError, HttpStatusError, RpcFaultError, WrongCoordinatorError) as error:
            log_event("leave_unheard", error=str(error))

    def disconnect(self) -> None:
        """Close this thread's connection."""
        self._client.disconnect()

    def interrupt(self) -> None:
        """Cancel the wait for an order."""
        self._client.interrupt()

    def close(self, reason: str = "closed") -> None:
        """Cancel the requests of all threads, and refuse further ones with this reason."""
        self._client.close(reason)

    # -- registration ------------------------------------------------------------------------------

    def _register(self, stalled: str = "") -> Welcome:
        """Register with retries, check the terms in the welcome, and make it the current one.

        ``stalled`` describes the stall for which the previous process was killed, if any.
        """
        hello = self._gate.clear_hello(self._hello(stalled))

        def attempt() -> Welcome:
            fields = hello.to_wire()
            # A site's token answers a challenge, so each attempt needs a new one.
            if self._options.site:
                assert self._prove_site is not None
                fields["token"] = self._prove_site(self._options, self._client)
            return _parse(Welcome, self._client.call("fedcore.register", (fields,)))

        try:
            welcome = self._wait_for_place(attempt)
        except RpcFaultError as fault:
            if self._options.site and fault.code == FaultCode.UNAUTHORIZED:
                raise WorkerExitError(
                    ExitStatus(ExitReason.UNAUTHORIZED, _describe_refused_site(self._options))
                ) from fault
            raise WorkerExitError(after_fault(fault)) from fault
        except HttpStatusError as error:
            raise self._error_for_status(error, session="") from error
        self._check_terms(welcome)
        self._welcome = welcome
        self._ready.refresh()
        self._observer.connected()
        return welcome

    def _wait_for_place(self, register: Callable[[], Welcome]) -> Welcome:
        """Register, and try again for a while if another process is this worker."""
        # A site's agent retries by itself, and each refusal tells the site that its key is in use.
        patience = 0.0 if self._options.site else self._options.place_seconds
        deadline = time.monotonic() + patience
        has_waited = False
        while True:
            try:
                return self._retry("register", register)
            except RpcFaultError as fault:
                if fault.code != FaultCode.NAME_IN_USE or time.monotonic() >= deadline:
                    raise
            if not has_waited:
                message = "if this worker's previous process has died, it will soon count as lost"
                log_event("waiting_for_place", max_s=round(patience), message=message)
                has_waited = True
            if self._stopping.wait(_PLACE_POLL_SECONDS):
                raise WorkerExitError(ASKED_TO_STOP)

    def _check_terms(self, welcome: Welcome) -> None:
        """Raise `WorkerExitError` if a new welcome contradicts the previous one."""
        if self._welcome is None:
            return
        breach = find_breach(self._welcome, welcome)
        if breach is not None:
            self._breach = breach
            # Keep the new session, so that the worker can leave the job.
            self._welcome = self._welcome.model_copy(update={"session": welcome.session})
            raise WorkerExitError(breach)

    def _read_token(self) -> str:
        path = self._options.token_file
        if path is None:
            return ""
        try:
            return path.read_text(encoding="utf-8").strip()
        except OSError as error:
            message = f"--token-file: cannot read {path}: {error.strerror}"
            raise WorkerExitError.invalid(message) from error

    def _hello(self, stalled: str) -> Hello:
        """Build the registration message from the worker's options and abilities.

        ``stalled`` describes the stall for which the previous process was killed, or is empty.
        """
        options = self._options
        token = self._read_token()
        # A worker keeps the index that the coordinator has assigned to it.
        index = options.index if self._welcome is None else self._welcome.index
        try:
            hello = Hello(
                protocol=PROTOCOL,
                name=options.display_name,
                index=index,
                attempt=options.attempt,
                instance=self._instance,
                samples=self._abilities.samples,
                eval_samples=self._abilities.eval_samples,
                samples_unknown=self._abilities.samples_unknown,
                eval_samples_unknown=self._abilities.eval_samples_unknown,
                algorithm_terms=True,
                partial_work=self._abilities.partial_work,
                client=OWN_CLIENT + build_version(),
                token=token,
                tasks=self._abilities.tasks,
                fingerprint=self._abilities.fingerprint,
                agreed=self._abilities.agreed,
                private=self._abilities.private,
                sum_format=SUM_FORMAT,
                code=options.code or None,
                settings=self._abilities.settings,
                totals=self.totals,
            )
        except ValidationError as error:
            problem = error.errors()[0]
            message = f"cannot register: {problem['loc'][0]}: {problem['msg']}"
            raise WorkerExitError.invalid(message) from error
        return hello.model_copy(update={"stalled": stalled or None})

    # -- retries and errors ------------------------------------------------------------------------

    def _call(
        self,
        reply_type: type[Reply],
        method: str,
        *params: Any,
        wait_seconds: float = 0.0,
        interruptible: bool = False,
    ) -> Reply:
        """Call a method within the session, with retries, and return its parsed result."""
        session = self.id

        def attempt() -> Reply:
            result = self._client.call(
                method, (session, *params), wait_seconds=wait_seconds, interruptible=interruptible
            )
            return _parse(reply_type, result)

        try:
            answer = self._retry(method_label(method), attempt)
        except RpcFaultError as fault:
            if fault.code == FaultCode.UNKNOWN_SESSION:
                raise self._note_lost_session(session) from fault
            raise WorkerExitError(after_fault(fault)) from fault
        except HttpStatusError as error:
            raise self._error_for_status(error, session) from error
        self._ready.refresh()
        return answer

    def _retry(self, method: str, attempt: Callable[[], T]) -> T:
        """Retry an attempt until it succeeds; ``method`` is its name in the metrics.

        Raises
        ------
        WorkerExitError
            The coordinator has not responded for too long, or the worker was asked to stop.
        RpcFaultError, HttpStatusError
            The coordinator refused the request.
        """
        return self._retries.run(lambda: self._try_once(method, attempt))

    def _try_once(self, method: str, attempt: Callable[[], T]) -> T:
        """Make and count one attempt. Any error that is worth a retry becomes `TransientError`."""
        if self._breach is not None:
            raise WorkerExitError(self._breach)
        try:
            answer = attempt()
        except WrongCoordinatorError as error:
            message = (
                f"the certificate of {self._options.coordinator} does not have the fingerprint in "
                "the join string, so nothing was sent; the string is from another run, or this is "
                "not your coordinator. Copy the string again"
            )
            raise WorkerExitError(ExitStatus(ExitReason.UNAUTHORIZED, message)) from error
        except TransientError as error:
            # The coordinator itself has responded, rather than a proxy, so it is still reachable.
            if error.answered:
                self._retries.note_answer()
            self._observer.request_ended(method, "retry")
            raise
        except HttpStatusError as error:
            if self._is_outage(error):
                self._observer.request_ended(method, "retry")
                raise TransientError(str(error)) from error
            self._observer.request_ended(method, "failed")
            raise
        except RpcFaultError as fault:
            self._retries.note_answer()
            if fault.code == FaultCode.BUSY:
                self._observer.request_ended(method, "retry")
                raise TransientError(fault.message, answered=True) from fault
            self._observer.request_ended(method, "failed")
            raise
        self._retries.note_answer()
        self._observer.request_ended(method, "ok")
        return answer

    def _is_outage(self, error: HttpStatusError) -> bool:
        """Return whether an error status only means that a proxy has lost the coordinator."""
        # A proxy's limit on the size of uploads is permanent.
        if error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return False
        # Before the first registration, the address may simply be wrong.
        return error.foreign and self._welcome is not None

    def _error_for_status(
        self, error: HttpStatusError, session: str
    ) -> SessionLostError | WorkerExitError:
        """Return the exception that the worker raises for an HTTP error status."""
        if error.status == HTTPStatus.UNAUTHORIZED and session:
            return self._note_lost_session(session)
        if error.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            return WorkerExitError(ExitStatus(ExitReason.UNAUTHORIZED, str(error)))
        message = (
            f"{self._options.coordinator} does not answer like a FedCore coordinator; check the "
            f"address: {error}"
        )
        return WorkerExitError.invalid(message)

    def _note_lost_session(self, session: str) -> SessionLostError:
        self._observer.disconnected()
        return SessionLostError(session)

    def _poll_seconds(self) -> float:
        return min(self.welcome.heartbeat_seconds, MAX_WAIT_SECONDS)


def send_log(options: WorkerOptions, log: bytes) -> bool:
    """Send the end of a failed worker's log with its token. Return False if a retry may help.

    This is the only call without a session and a gate, so a worker that has demands never makes it.
    """
    assert options.may_send_log
    assert options.token_file is not None
    client = HttpClient(options.coordinator, options.ca_file, pinned=options.fingerprint)
    try:
        with closing(client):
            token = options.token_file.read_text(encoding="utf-8").strip()
            params = (token, log[-MAX_LOG_BYTES:])
            client.call("fedcore.keep_log", params, answer_seconds=_LOG_SECONDS)
    except TransientError:
        return False
    except (CaFileError, HttpStatusError, OSError, RpcFaultError, WrongCoordinatorError) as error:
        log_event("log_not_kept", at="warning", error=str(error))
    return True


def _describe_refused_site(options: WorkerOptions) -> str:
    return (
        f"the job does not let {options.site} take part as worker {options.index}: the site may "
        "be suspended, or the job file may list a different public key or different indexes for "
        "it; ask the job's organizer"
    )


def _parse(reply: type[Reply], answer: Any) -> Reply:
    """Validate a response, because an announced size or interval may be out of bounds."""
    try:
        return reply.model_validate(answer)
    except ValidationError as error:
        problem = error.errors()[0]
        field = ".".join(map(str, problem["loc"]))
        message = f"invalid answer: {field}: {problem['msg']}"
        raise HttpStatusError(HTTPStatus.OK.value, message) from error
