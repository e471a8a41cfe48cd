"""Handles workers' calls and uploads, and turns them into engine inputs.

An update is admitted before its body is read (`Api.admit_upload`), received as the round's
`ReplyPlan` prescribes, and accepted when it is complete (`Api.accept_upload`).
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import secrets
from contextlib import nullcontext
from dataclasses import asdict
from functools import cached_property
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import BaseModel, ValidationError

from fedcore._util.process.log import log_repeated
from fedcore.aggregation.tensors.validation import Rejected
from fedcore.coordinator.attachments import Attachments
from fedcore.coordinator.errors import BodyRefusedError
from fedcore.coordinator.server.application import (
    ModelFile,
    UploadHeaders,
    UploadRefusal,
)
from fedcore.coordinator.storage.room import initial_formats
from fedcore.coordinator.storage.spool import IncomingUpload, Upload, UploadIdentity
from fedcore.coordinator.upload_checksums import check_checksum_headers, checksum_mismatch
from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.auth.keys import SITE, Challenger, claimed_site
from fedcore.protocol.auth.tokens import read_token
from fedcore.protocol.causes import Departure
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import (
    COMPRESSION_HEADER,
    INLINE_LIMIT_BYTES,
    MAX_SAMPLES,
    OWN_CLIENT,
    REPORT_HEADER,
    FaultCode,
    Hello,
    NextReply,
    NextRequest,
    Order,
    OrderKind,
    StatusReply,
    SubmitReply,
    UpdateReport,
    UploadReply,
)
from fedcore.protocol.reasons import Rejection, Result, Uncompressed
from fedcore.protocol.run_files import worker_name
from fedcore.protocol.sums import TotalRequest
from fedcore.protocol.wire import Message
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.coordinator.failure_logs import FailureLogKeeper
    from fedcore.coordinator.runtime import Runtime
    from fedcore.coordinator.server.application import TransferTime, Waiting
    from fedcore.coordinator.site_service_interface import SiteService
    from fedcore.protocol.auth.tokens import Identity
    from fedcore.spec import Site


_STATUS = {
    Result.ACCEPTED: HTTPStatus.CREATED,
    Result.DUPLICATE: HTTPStatus.CONFLICT,
    Result.STALE: HTTPStatus.CONFLICT,
    Result.REJECTED: HTTPStatus.UNPROCESSABLE_ENTITY,
}
_NO_HEADERS = UploadHeaders()
_ANY_WORKER = "unregistered"
"""Stands for a worker that has yet to register, in a job without tokens."""
_BUSY_SECONDS = 2
_LOGGED_CHARS = 200
_MAX_REASON_CHARS = 512
_INITIAL_ROUND = 0
"""The round number under which the initial weights are uploaded."""

Parsed = TypeVar("Parsed", bound=BaseModel)


class Api:
    """The application behind the server (`fedcore.coordinator.server.application.Application`).

    Parameters
    ----------
    runtime : Runtime
        Runs the engine.
    token_key : str
        The key with which the workers' tokens were created (`fedcore.protocol.auth.tokens`); if it
        is empty, any worker may join.
    sites : SiteService, optional
        Is told when a second process uses a site's key.
    code : str, optional
        Identifies the job's code. A worker that says it has other code is refused.
    logs : FailureLogKeeper, optional
        Stores the logs of workers that have failed.
    """

    def __init__(
        self,
        runtime: Runtime,
        token_key: str,
        sites: SiteService | None = None,
        code: str | None = None,
        logs: FailureLogKeeper | None = None,
    ) -> None:
        self._logs = logs
        self._code = code
        self._runtime = runtime
        self._sites = sites
        self._token_key = token_key
        self._challenger = Challenger(token_key) if token_key else None
        self._known_sites: tuple[Site, ...] = ()
        self._site_keys: dict[str, str | None] = {}

    @cached_property
    def _attachments(self) -> Attachments:
        return Attachments(self._runtime.versions)

    def check_token(self, token: str) -> str:
        """Return the name of the worker with this token, or "" if it is invalid."""
        if not self._token_key:
            return _ANY_WORKER
        identity = self._identify(token)
        return "" if identity is None else identity.name

    def owner_of(self, worker: str) -> str:
        """Return whom a worker's connections are charged to: its site's key, or else itself."""
        sites = self._runtime.engine.spec.workers.sites
        # Every request asks, so the table is only rebuilt when the job has changed.
        if sites is not self._known_sites:
            self._known_sites = sites
            self._site_keys = {
                worker_name(index): site.public_key for site in sites for index in site.slots
            }
        return self._site_keys.get(worker) or worker

    def _identify(self, token: str) -> Identity | None:
        """Return the identity that a token proves, or None.

        A site's slots accept only the site's key, never an ordinary token.
        """
        sites = self._runtime.engine.spec.workers.sites
        if self._challenger is not None and token.startswith(SITE):
            return self._challenger.identify(token, sites)
        identity = read_token(self._token_key, token)
        if identity is None:
            return None
        if any(identity.index in site.slots for site in sites):
            return None
        return identity

    def authenticate(self, session: str) -> str:
        """Return ``worker-INDEX`` for the worker with this session, or "" if it is unknown."""
        worker = self._runtime.engine.members.find(session)
        if isinstance(worker, msg.Fault):
            return ""
        return f"worker-{worker.index}"

    def replaced(self, worker: str) -> None:
        """Log that a worker started a new upload before finishing the previous one."""
        log_repeated("upload_replaced", worker)

    def heard(self, session: str) -> None:
        """Tell the engine that the worker is alive, and transferring weights."""
        self._runtime.handle(msg.SignOfLife(session, is_transfer=True))

    def sent(self, size_bytes: int) -> None:
        """Count bytes of weights."""
        self._runtime.bytes_sent += size_bytes

    def transferred(self, session: str, transfer: TransferTime) -> None:
        """Count the time that an upload or a download has taken."""
        worker = self._runtime.engine.members.find(session)
        if not isinstance(worker, msg.Fault):
            self._runtime.idle.add_transfer(worker.name, transfer)

    def refused(self, reason: str) -> None:
        """Count a refused request."""
        self._runtime.counters.refused(reason)

    def answered(self, method: str, code: str, seconds: float) -> None:
        """Count a handled request."""
        self._runtime.counters.answered(method, code, seconds)

    # -- XML-RPC calls -----------------------------------------------------------------------------

    async def rpc(self, method: str, params: list[Any], waiting: Waiting) -> Any:
        """Handle a call."""
        match method, params:
            case "fedcore.register", [hello]:
                return await self._register(_parse_struct(Hello.model_validate, hello), waiting)
            case "fedcore.challenge", [str(question)]:
                return self._challenge(question)
            case "fedcore.keep_log", [str(token), bytes(log)]:
                return await self._keep_log(token, log)
            case _, [str(session), *arguments]:
                return await self._answer_worker(method, session, arguments, waiting)
            case _:
                raise _invalid_parameters(method)

    async def _answer_worker(
        self, method: str, session: str, arguments: list[Any], waiting: Waiting
    ) -> Any:
        """Carry out a call of a registered worker, and return its result."""
        # `_ask` passes an input to the engine, and awaits the reply that has the input's ticket.
        match method, arguments:
            case "fedcore.next_task", [int() | float() as wait]:
                return await self._ask(
                    lambda ticket: msg.RequestOrder(session, ticket, float(wait)), waiting
                )
            case "fedcore.heartbeat", [
                int(round_number),
                int() | float() as done,
                int() | float() as wait,
                *saved,
            ]:
                self._runtime.note_progress(session, round_number, float(done))
                return await self._ask(
                    lambda ticket: msg.Heartbeat(
                        session, ticket, round_number, float(done), float(wait), *map(float, saved)
                    ),
                    waiting,
                )
            case "fedcore.sum", [dict(fields)]:
                request = _parse_struct(TotalRequest.model_validate, fields)
                return await self._ask(lambda ticket: msg.AskSum(session, ticket, request), waiting)
            case "fedcore.submit", [int(round_number), dict(update)]:
                return await self._submit_call(session, round_number, update, waiting)
            case "fedcore.weights", [int(version)]:
                return self._inline_weights(session, version)
            case "fedcore.leave", [str(reason)]:
                departure = Departure.from_wire(reason[:_MAX_REASON_CHARS])
                return await self._ask(
                    lambda ticket: msg.LeaveJob(session, ticket, departure), waiting
                )
            case "fedcore.status", []:
                self._require_session(session)
                progress = self._runtime.progress()
                return StatusReply.model_validate(progress, from_attributes=True).to_wire()
            case _:
                raise _invalid_parameters(method)

    def _challenge(self, question: str) -> dict[str, Any]:
        if self._challenger is None:
            raise RpcFaultError(
                FaultCode.BAD_REQUEST,
                "this coordinator was started without --token-key, so it cannot prove who it is",
            )
        return asdict(self._challenger.challenge(question))

    async def _keep_log(self, token: str, log: bytes) -> dict[str, Any]:
        sender = read_token(self._token_key, token) if self._token_key else None
        if sender is None or self._logs is None:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "only a worker with a token can send a log")
        await self._logs.keep(sender, log)
        return {}

    async def _register(self, hello: Hello, waiting: Waiting) -> dict[str, Any]:
        """Check a worker's token, and ask the engine to register the worker."""
        # There is no identity if the token is wrong, or if the job requires no tokens.
        identity = self._identify(hello.token) if self._token_key else None
        try:
            if self._token_key:
                hello = _with_proven_identity(hello, identity)  # refuses a wrong token
            self._check_code(hello)
            # Mark a site's token as used, because it is valid only once.
            if self._challenger is not None and hello.token.startswith(SITE):
                self._challenger.accept(hello.token)
            session = secrets.token_urlsafe(24)
            welcome = await self._ask(
                lambda ticket: msg.RegisterWorker(ticket, hello, session), waiting
            )
        except RpcFaultError as fault:
            self._record_refused_registration(hello, identity, fault)
            # Different versions of FedCore may be the cause of a bad request. Mention them, but
            # only to a trusted worker: others must not learn the coordinator's version.
            is_trusted = identity is not None or not self._token_key
            if fault.code == FaultCode.BAD_REQUEST and is_trusted:
                note = _version_note(hello)
                if note:
                    raise RpcFaultError(fault.code, f"{fault.message} ({note})") from None
            raise
        # Drop the pending uploads whose session is no longer valid: the new session may have
        # replaced one whose upload still waits for its report.
        self._runtime.uploads.drop_unless(is_current=self.authenticate)
        return welcome | {"resumable_uploads": True}

    def _check_code(self, hello: Hello) -> None:
        if hello.code and self._code and hello.code != self._code:
            raise RpcFaultError(
                FaultCode.BAD_REQUEST,
                f"the code of {hello.name} differs from the coordinator's; if you have edited it "
                "during the run, stop and resume the job, so that all workers get the edit; on "
                "another machine, copy the project again",
            )

    def _record_refused_registration(
        self, hello: Hello, identity: Identity | None, fault: RpcFaultError
    ) -> None:
        # Tell a site that a second process uses its key.
        is_contested = fault.code == FaultCode.NAME_IN_USE and hello.token.startswith(SITE)
        if is_contested and self._sites is not None:
            site_name = claimed_site(hello.token)
            self._sites.contested[site_name] += 1
        worker = "" if identity is None else identity.name
        log_repeated("registration_refused", worker, reason=fault.message[:_LOGGED_CHARS])

    async def _ask(
        self, make_input: Callable[[int], msg.Input], waiting: Waiting
    ) -> dict[str, Any]:
        reply = await self._runtime.call(make_input, waiting)
        if isinstance(reply, msg.Fault):
            raise RpcFaultError(reply.code, reply.message)
        return reply.to_wire() if isinstance(reply, Message) else {}

    def _require_session(self, session: str) -> None:
        """Raise if the session does not exist, and otherwise record a sign of life."""
        worker = self._runtime.engine.members.find(session)
        if isinstance(worker, msg.Fault):
            raise RpcFaultError(worker.code, worker.message)
        self._runtime.handle(msg.SignOfLife(session))

    # -- orders and global models ------------------------------------------------------------------

    async def next_task(
        self, session: str, request: NextRequest, waiting: Waiting = nullcontext
    ) -> NextReply:
        """Wait briefly for the next order of a worker that has just reported.

        If its global model is small, attach it.
        """
        runtime = self._runtime
        began = runtime.now()
        # `with_answer` tells the engine that this request came together with a report.
        order = await runtime.call(
            lambda ticket: msg.RequestOrder(
                session, ticket, request.wait_seconds, with_answer=True
            ),
            waiting,
        )
        waited_seconds = round(runtime.now() - began, 4)
        if not isinstance(order, Order) or order.kind is OrderKind.WAIT:
            return NextReply(waited_seconds=waited_seconds)

        # Attach only what the worker could download. Its session may have ended during the wait.
        href = None
        weights = b""
        is_served = order.base is not None and runtime.engine.serves(order.base.version)
        if is_served and self.authenticate(session):
            replicas = runtime.engine.spec.workers.replicas
            href, weights = self._attachments.find(order, request, replicas)
        self.sent(len(weights))  # only counts the bytes
        return NextReply(task=order, waited_seconds=waited_seconds, attached=href, weights=weights)

    def _inline_weights(self, session: str, version: int) -> bytes:
        """Return a small global model, as the response to ``fedcore.weights``."""
        self._require_session(session)
        path = self._runtime.versions.find(version)
        gone = RpcFaultError(FaultCode.BAD_REQUEST, f"version {version} no longer exists")
        if not self._runtime.engine.serves(version):
            raise gone
        try:
            size = path.stat().st_size
            if size > INLINE_LIMIT_BYTES:
                raise RpcFaultError(
                    FaultCode.TOO_LARGE,
                    f"version {version} has {size} bytes, and a response at most "
                    f"{INLINE_LIMIT_BYTES}; download it from /v1/weights/{version}",
                )
            body = path.read_bytes()
        except FileNotFoundError:
            raise gone from None
        self.sent(size)  # only counts the bytes
        return body

    async def weights(
        self, session: str, version: int, *, step: bool = False
    ) -> ModelFile | UploadRefusal:
        """Return the file of a global model, or of its delta from the previous one."""
        self.heard(session)
        versions = self._runtime.versions
        if step:
            model = ModelFile(versions.step_path(version), etag=f"step{version}")
        else:
            model = ModelFile(versions.find(version), etag=f"v{version}")
        if self._runtime.engine.serves(version) and model.path.is_file():
            return model
        return _refusal(HTTPStatus.NOT_FOUND, "not_found", f"version {version} no longer exists")

    # -- admitting an upload -----------------------------------------------------------------------

    async def admit_upload(
        self,
        session: str,
        round_number: int,
        base: str,
        length: int,
        headers: UploadHeaders = _NO_HEADERS,
    ) -> IncomingUpload | UploadRefusal:
        """Decide whether to receive an update, before its body is read."""
        runtime = self._runtime

        # 1. The headers must be well-formed.
        try:
            report = _parse_report_header(headers.report)
            check_checksum_headers(headers)
        except RpcFaultError as fault:
            return _refusal(HTTPStatus.BAD_REQUEST, "bad_request", fault.message)

        # 2. The engine must still need the update.
        answer = await runtime.call(
            lambda ticket: msg.OfferUpload(session, ticket, round_number, base, length, report)
        )
        if isinstance(answer, msg.Fault):
            return _refusal(HTTPStatus.UNAUTHORIZED, answer.code.name.lower(), answer.message)
        assert isinstance(answer, msg.UploadAnswer)
        if answer.result != Result.ACCEPTED:
            return _refusal(HTTPStatus.CONFLICT, answer.result, answer.reason)

        # 3. The request continues a paused upload, or begins a new one.
        worker = self.authenticate(session)
        identity = UploadIdentity(
            worker, round_number, headers.digest, base, length, headers.compression
        )
        incoming = self._resume_upload(identity, headers.offset)
        if incoming is None:
            incoming = self._create_upload(session, identity, headers.sum64.lower())
        if isinstance(incoming, UploadRefusal):
            return incoming

        # A resumed upload may have begun in an earlier session.
        incoming.session = session
        incoming.report = report
        # This request begins after the bytes that earlier requests have delivered.
        incoming.offset = incoming.received
        runtime.partial_uploads.start(incoming)  # marks a resumable upload as being received
        runtime.uploads_in_flight += 1
        return incoming

    def _resume_upload(
        self, identity: UploadIdentity, offset: int
    ) -> IncomingUpload | UploadRefusal | None:
        """Return the upload that a request continues, or None if it begins a new one."""
        partial_uploads = self._runtime.partial_uploads
        paused = partial_uploads.find(identity.worker, identity.round, identity.digest)
        # The paused upload has the same digest, but another base, size or encoding, so it cannot be
        # continued.
        if paused is not None and paused.identity != identity:
            partial_uploads.drop(identity.worker)
            paused = None
        expected = 0 if paused is None else paused.received
        if offset == expected:
            return paused
        reply = UploadReply(
            result="wrong_offset", reason=f"this upload continues at byte {expected}, not {offset}"
        )
        return UploadRefusal(HTTPStatus.CONFLICT, reply, offset=expected)

    def _create_upload(
        self, session: str, identity: UploadIdentity, sum64: str
    ) -> IncomingUpload | UploadRefusal:
        """Reserve room for a new upload, if the plan allows its encoding and its size."""
        runtime = self._runtime
        spec = runtime.engine.spec
        size_bytes = identity.size_bytes
        runtime.partial_uploads.drop(identity.worker)  # a worker has one upload at a time

        if identity.round == _INITIAL_ROUND:
            formats = initial_formats(spec, runtime.measure_room())
        else:
            formats = runtime.aggregator.plan.formats
        reply_format = formats.get(identity.compression)
        if reply_format is None:
            reason = f"{COMPRESSION_HEADER}: {identity.compression[:20]} is not valid for this job"
            return _refusal(HTTPStatus.BAD_REQUEST, "bad_request", reason)
        if size_bytes > reply_format.max_bytes:
            too_long = Rejected(Rejection.LENGTH, f"{size_bytes} bytes; {reply_format.limit_text}")
            reply = self._reject(session, identity.round, too_long, received_bytes=0)
            return UploadRefusal(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, reply)

        could_be_compressed = any(formats)  # the name of the plain format is empty
        if could_be_compressed and not identity.compression:
            runtime.compression.uncompressed.add(Uncompressed.WORKER)

        # The spool provides memory or a file for the body.
        stored_bytes = reply_format.stored_bytes(size_bytes)
        if identity.round != _INITIAL_ROUND and runtime.must_hold_back_upload(stored_bytes):
            return _busy("the disk has no room until earlier updates have been added")
        try:
            file = runtime.spool.take(stored_bytes)
        except OSError as error:
            return _spool_full(error)
        # Only an upload with a digest can be resumed.
        resumable_as = identity if identity.digest else None
        return IncomingUpload(
            session,
            identity.round,
            file,
            reply_format,
            size_bytes,
            sum64=sum64,
            identity=resumable_as,
        )

    # -- an upload that is interrupted or refused --------------------------------------------------

    def upload_offset(self, session: str, round_number: int, digest: str) -> int:
        """Return the offset at which a paused upload resumes: the bytes received so far."""
        self.heard(session)
        worker = self.authenticate(session)
        paused = self._runtime.partial_uploads.find(worker, round_number, digest)
        return 0 if paused is None else paused.received

    def pause_upload(self, incoming: IncomingUpload) -> None:
        """Keep a resumable upload whose request has ended before its last byte."""
        self._runtime.partial_uploads.pause(incoming)
        self._end_request(incoming)

    def discard_upload(self, incoming: IncomingUpload) -> UploadRefusal | None:
        """Discard an incomplete or refused update, and return the response if it was refused."""
        problem = incoming.problem
        self._end_request(incoming)
        self._runtime.spool.give_back(incoming.file, discard_bytes=isinstance(problem, OSError))
        if problem is None:
            return None
        if isinstance(problem, OSError):
            return _spool_full(problem)
        reply = self._reject(incoming.session, incoming.round, problem, incoming.received)
        return UploadRefusal(HTTPStatus.UNPROCESSABLE_ENTITY, reply)

    def _end_request(self, incoming: IncomingUpload) -> None:
        self._runtime.partial_uploads.forget(incoming)
        self._runtime.uploads_in_flight -= 1
        self._runtime.bytes_received += incoming.received - incoming.offset

    def _reject(
        self, session: str, round_number: int, rejected: Rejected, received_bytes: int
    ) -> UploadReply:
        """Tell the engine that an upload has failed a check, and return the reply to its worker."""
        reason = f"{rejected.reason}: {rejected.detail}"
        if round_number == _INITIAL_ROUND:
            worker = self.authenticate(session)
            log_repeated("first_weights_refused", worker, reason=reason[:_LOGGED_CHARS])
        self._runtime.handle(
            msg.RejectUpload(
                session, round_number, rejected.reason, rejected.detail, received_bytes
            )
        )
        return UploadReply(result=str(Result.REJECTED), reason=reason)

    # -- accepting an upload -----------------------------------------------------------------------

    async def accept_upload(self, incoming: IncomingUpload, sum64: str) -> tuple[int, UploadReply]:
        """Run the last checks on a complete body, and return the status and reply for its worker.

        If the worker's report came with the body, the engine decides on the update now.
        """
        # 1. A body that was damaged on its way is not the worker's fault, so it may try again.
        mismatch = checksum_mismatch(incoming, sum64)
        if mismatch:
            self.discard_upload(incoming)
            self.refused("damaged")  # only counts the refusal
            return HTTPStatus.SERVICE_UNAVAILABLE, UploadReply(result="busy", reason=mismatch)

        # 2. Some checks, such as that of the norm, need the whole body.
        checked = incoming.finish()
        if isinstance(checked, Rejected):
            refusal = self.discard_upload(incoming)
            assert refusal is not None, "an upload that has failed a check gets a refusal"
            return refusal.status, refusal.reply

        # 3. The upload waits for its report, which may come in a call of its own.
        self._end_request(incoming)
        upload = Upload(
            id=secrets.token_urlsafe(12),
            session=incoming.session,
            round=incoming.round,
            file=incoming.file,
            checked=checked,
            size_bytes=incoming.size_bytes,
            received_at=self._runtime.now(),
            is_compressed=incoming.stays_compressed,
        )
        self._runtime.uploads.hold(upload)
        if incoming.report is None:
            reply = UploadReply(upload=upload.id, bytes=upload.size_bytes, sum64=sum64 or None)
            return HTTPStatus.CREATED, reply

        # 4. The engine decides whether the update counts.
        report = incoming.report.model_copy(update={"upload": upload.id})
        try:
            answer = await self._submit_report(upload.session, upload.round, report)
        except RpcFaultError as fault:
            reply = UploadReply(result=FaultCode(fault.code).name.lower(), reason=fault.message)
            return HTTPStatus.UNAUTHORIZED, reply
        reply = UploadReply(
            bytes=upload.size_bytes, sum64=sum64 or None, result=answer.result, reason=answer.reason
        )
        return _STATUS[Result(reply.result)], reply

    async def _submit_report(
        self, session: str, round_number: int, report: UpdateReport, waiting: Waiting = nullcontext
    ) -> SubmitReply:
        """Give the engine a report, with the facts about the upload that it names."""
        upload = None
        if report.upload:
            upload = self._runtime.uploads.find(session, report.upload, round_number)
        rejection, detail = self._check_report(report, upload, round_number)
        report = report.model_copy(update={"norm": self._find_norm(report, upload)})
        size_bytes = 0 if upload is None else upload.size_bytes
        received_at = None if upload is None else upload.received_at
        reply = await self._runtime.call(
            lambda ticket: msg.SubmitUpdate.from_report(
                session, ticket, round_number, report, size_bytes, rejection, detail, received_at
            ),
            waiting,
        )
        if isinstance(reply, msg.Fault):
            raise RpcFaultError(reply.code, reply.message)
        assert isinstance(reply, SubmitReply)
        return reply

    def _find_norm(self, report: UpdateReport, upload: Upload | None) -> float | None:
        """Return the L2 norm of an update's delta; None unless the upload is a trained model."""
        if upload is None or upload.round == _INITIAL_ROUND:
            return None
        if not self._runtime.aggregator.plan.is_model_update:
            return None
        # A simulation has measured the updates in its sum. Any other worker is not trusted to.
        is_simulation = self._runtime.engine.spec.simulation is not None
        return report.norm if is_simulation else upload.checked.norm

    def _check_report(
        self, report: UpdateReport, upload: Upload | None, round_number: int
    ) -> tuple[Rejection | None, str]:
        """Return the check that a report and its upload fail, and the details; or None and ""."""
        # The update has already failed a check at the worker.
        if report.rejection is not None:
            return report.rejection, report.detail
        # An evaluation, for example, has no upload.
        if not report.upload:
            return None, ""
        if upload is None:
            return Rejection.LENGTH, "there is no such upload; send it again"
        # The initial weights are neither weighted nor added up.
        if round_number == _INITIAL_ROUND:
            return None, ""

        # Each client has at least one sample. The upload of a simulation is the sum of many.
        clients = 1 if self._runtime.engine.spec.simulation is None else report.clients
        max_samples = clients * MAX_SAMPLES
        if not clients <= report.samples <= max_samples:
            detail = f"{report.samples} samples; allowed: {clients} to {max_samples}"
            return Rejection.SAMPLES, detail
        return None, ""

    # -- a report in a call, with or without weights -----------------------------------------------

    async def _submit_call(
        self, session: str, round_number: int, update: dict[str, Any], waiting: Waiting
    ) -> dict[str, Any]:
        """Answer ``fedcore.submit``, and add the worker's next order if it asks for one."""
        reply = await self._submit_struct(session, round_number, update, waiting)
        response = reply.to_wire()
        # Do not wait for the next order after inline weights: the call holds a transfer slot that
        # others may need.
        if "next" not in update or "weights" in update:
            return response
        next_reply = await self.next_task(session, NextRequest.parse(update["next"]), waiting)
        response |= next_reply.to_wire()
        if next_reply.attached:
            response["weights"] = next_reply.weights
        return response

    async def _submit_struct(
        self, session: str, round_number: int, update: dict[str, Any], waiting: Waiting
    ) -> SubmitReply:
        """Submit the report in a call, after storing its inline weights as an upload."""
        fields = dict(update)
        weights = fields.pop("weights", None)
        report = _parse_struct(UpdateReport.model_validate, fields)
        if weights is not None:
            body = _decode_weights(weights)
            with waiting():
                status, reply = await self._take_inline(session, round_number, report.base, body)
            if status != HTTPStatus.CREATED:
                return SubmitReply(result=reply.result, reason=reply.reason)
            report = report.model_copy(update={"upload": reply.upload})
        return await self._submit_report(session, round_number, report, waiting)

    async def _take_inline(
        self, session: str, round_number: int, base: str, body: bytes
    ) -> tuple[int, UploadReply]:
        """Admit, receive and accept the weights of a call, like those of an upload."""
        incoming = await self.admit_upload(session, round_number, base, len(body))
        if isinstance(incoming, UploadRefusal):
            # In an XML-RPC call, an unknown session is a fault, which `_require_session` raises.
            if incoming.status == HTTPStatus.UNAUTHORIZED:
                self._require_session(session)
            return incoming.status, incoming.reply

        def discard_when_written(writing: asyncio.Future[None]) -> None:
            writing.exception()  # mark any exception as retrieved, or asyncio logs it
            self.discard_upload(incoming)

        writing = asyncio.get_running_loop().run_in_executor(None, incoming.write, memoryview(body))
        try:
            await asyncio.shield(writing)
        except asyncio.CancelledError:
            # The client has disconnected, but the thread still writes to the file, so the upload
            # can be discarded only afterwards.
            writing.add_done_callback(discard_when_written)
            raise
        except BodyRefusedError:
            refusal = self.discard_upload(incoming)
            assert refusal is not None, "an upload whose write has failed gets a refusal"
            if refusal.status == HTTPStatus.SERVICE_UNAVAILABLE:
                raise RpcFaultError(FaultCode.BUSY, refusal.reply.reason) from None
            return refusal.status, refusal.reply
        return await self.accept_upload(incoming, sum64="")


def _parse_struct(validate: Callable[[Any], Parsed], data: Any) -> Parsed:
    """Validate a client's data, or raise an `RpcFaultError` that names the first invalid field."""
    try:
        return validate(data)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"]) or "the struct"
        raise RpcFaultError(FaultCode.BAD_REQUEST, f"{field}: {first['msg']}") from None


def _invalid_parameters(method: str) -> RpcFaultError:
    return RpcFaultError(
        FaultCode.BAD_REQUEST, f"invalid parameters for {method}; see system.methodHelp"
    )


def _version_note(hello: Hello) -> str:
    """Return a note with the FedCore versions of worker and coordinator if they differ, else ""."""
    if not hello.client.startswith(OWN_CLIENT):
        return ""
    worker_version = hello.client.removeprefix(OWN_CLIENT)
    if worker_version == build_version():
        return ""
    return f"the worker has FedCore {worker_version}, the coordinator {build_version()}"


def _with_proven_identity(hello: Hello, identity: Identity | None) -> Hello:
    """Check a worker's claims against its token, which also supplies a missing index or attempt."""
    if identity is None:
        raise RpcFaultError(
            FaultCode.UNAUTHORIZED,
            "the token is wrong: it is from another run, or has been changed; copy it again",
        )
    for field in ("name", "index", "attempt"):
        claimed = getattr(hello, field)
        if field not in hello.model_fields_set or claimed is None:
            continue
        if claimed != getattr(identity, field):
            raise RpcFaultError(
                FaultCode.UNAUTHORIZED,
                f"the token belongs to {identity.name}, attempt {identity.attempt}, but the "
                f"worker claims {field} {claimed}; start it with this index and attempt, or with "
                "another token",
            )
    return hello.model_copy(update={"index": identity.index, "attempt": identity.attempt})


def _parse_report_header(text: str) -> UpdateReport | None:
    if not text:
        return None
    try:
        return _parse_struct(UpdateReport.model_validate_json, text.encode("latin-1"))
    except RpcFaultError as fault:
        raise RpcFaultError(fault.code, f"{REPORT_HEADER}: {fault.message}") from None


def _decode_weights(weights: object) -> bytes:
    """Return the bytes of inline weights. Clients without a type for base64 send a string."""
    if isinstance(weights, bytes):
        return weights
    if isinstance(weights, str):
        without_spaces = "".join(weights.split())
        with contextlib.suppress(ValueError):
            return base64.b64decode(without_spaces, validate=True)
    raise RpcFaultError(FaultCode.BAD_REQUEST, "weights: expected a safetensors file as base64")


def _refusal(status: int, result: str, reason: str) -> UploadRefusal:
    return UploadRefusal(status, UploadReply(result=result, reason=reason))


def _spool_full(error: OSError) -> UploadRefusal:
    return _busy(f"cannot store the upload: {error}")


def _busy(reason: str) -> UploadRefusal:
    reply = UploadReply(result="busy", reason=reason)
    return UploadRefusal(HTTPStatus.SERVICE_UNAVAILABLE, reply, retry_after_seconds=_BUSY_SECONDS)
