"""Handles workers' calls and uploads, and turns them into engine inputs."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import re
import secrets
from contextlib import nullcontext
from dataclasses import asdict
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import BaseModel, ValidationError

from fedcore._util.process.log import log_repeated
from fedcore.aggregation.codecs.codec import PLAIN
from fedcore.aggregation.tensors.validation import Rejected
from fedcore.coordinator.attachments import Attachments
from fedcore.coordinator.errors import BodyRefusedError
from fedcore.coordinator.server.application import ModelFile, UploadHeaders, UploadRefusal
from fedcore.coordinator.storage.spool import IncomingUpload, Upload, UploadIdentity
from fedcore.engine import messages as msg
from fedcore.federation.offers import SiteReport
from fedcore.protocol.auth.keys import SITE, Challenger
from fedcore.protocol.auth.tokens import read_token
from fedcore.protocol.causes import Departure
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import (
    COMPRESSION_HEADER,
    DEFAULT_MAX_INITIAL_BYTES,
    DIGEST_HEADER,
    INLINE_LIMIT_BYTES,
    MAX_SAMPLES,
    REPORT_HEADER,
    SUM64_HEADER,
    FaultCode,
    Hello,
    Message,
    NextReply,
    NextRequest,
    StatusReply,
    SubmitReply,
    TaskKind,
    TaskOrder,
    UpdateReport,
    UploadReply,
)
from fedcore.protocol.reasons import Rejection, Result
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.coordinator.runtime import Runtime
    from fedcore.coordinator.server.application import Waiting
    from fedcore.federation.coordinator_api import SiteApi
    from fedcore.protocol.auth.tokens import Identity


_MAX_EXTRA_BYTES = 2**20
"""How far an upload may exceed its size limit. Programs write safetensors headers of different
lengths."""
_STATUS = {Result.ACCEPTED: 201, Result.DUPLICATE: 409, Result.STALE: 409, Result.REJECTED: 422}
_NO_HEADERS = UploadHeaders()
_SUM64 = re.compile("[0-9A-Fa-f]{16}")
_DIGEST = re.compile("[0-9a-f]{32}")
_BUSY_SECONDS = 2
_LOGGED_CHARS = 200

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
    sites : SiteApi, optional
        Answers the calls of ``fedcore site run``.
    """

    def __init__(self, runtime: Runtime, token_key: str, sites: SiteApi | None = None) -> None:
        self._runtime = runtime
        self._sites = sites
        self._token_key = token_key
        self._challenger = Challenger(token_key) if token_key else None

    @cached_property
    def _attachments(self) -> Attachments:
        return Attachments(self._runtime.versions)

    def check_token(self, token: str) -> bool:
        """Return whether this is a valid worker token."""
        return not self._token_key or self._identify(token) is not None

    def _identify(self, token: str) -> Identity | None:
        """Return the identity that a token proves, or None.

        A site's slots accept only the site's key, never an ordinary token.
        """
        sites = self._runtime.engine.spec.workers.sites
        if self._challenger is not None and token.startswith(SITE):
            return self._challenger.identify(token, sites)
        identity = read_token(self._token_key, token)
        return (
            None
            if identity is None or any(identity.index in site.slots for site in sites)
            else identity
        )

    def authenticate(self, session: str) -> str:
        """Return ``worker-INDEX`` for the worker with this session, or "" if the session is
        unknown.
        """
        found = self._runtime.engine.members.find(session)
        return "" if isinstance(found, msg.Fault) else f"worker-{found.index}"

    def replaced(self, worker: str) -> None:
        """Log that a worker started a new upload before finishing the previous one."""
        log_repeated("upload_replaced", worker)

    def heard(self, session: str) -> None:
        """Tell the engine that the worker is alive."""
        self._runtime.handle(msg.SignOfLife(session))

    def sent(self, size_bytes: int) -> None:
        """Count bytes of weights."""
        self._runtime.bytes_sent += size_bytes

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
                return await self._register(_parse(Hello.model_validate, hello), waiting)
            case "fedcore.challenge", [str(question)]:
                return self._challenge(question)
            case "fedcore.jobs" | "fedcore.project" | "fedcore.results" | "fedcore.model", [
                str(token),
                *others,
            ]:
                return await self._answer_site(method, token, *others)
            case "fedcore.next_task", [str(session), int() | float() as wait]:
                return await self._ask(
                    lambda ticket: msg.RequestTask(session, ticket, float(wait)), waiting
                )
            case "fedcore.heartbeat", [
                str(session),
                int(number),
                int() | float() as done,
                int() | float() as wait,
            ]:
                return await self._ask(
                    lambda ticket: msg.Heartbeat(session, ticket, number, float(done), float(wait)),
                    waiting,
                )
            case "fedcore.submit", [str(session), int(number), dict(update)]:
                reply = await self._submit(session, number, dict(update), waiting)
                # Do not wait for the next task after inline weights: the call holds a transfer slot
                # that others may need.
                if "next" not in update or "weights" in update:
                    return reply
                following = await self.next_task(
                    session, NextRequest.parse(update["next"]), waiting
                )
                return (
                    reply
                    | following.to_wire()
                    | ({"weights": following.weights} if following.attached else {})
                )
            case "fedcore.weights", [str(session), int(version)]:
                return self._inline_weights(session, version)
            case "fedcore.leave", [str(session), str(reason)]:
                departure = Departure.from_wire(reason[:512])
                return await self._ask(
                    lambda ticket: msg.LeaveJob(session, ticket, departure), waiting
                )
            case "fedcore.status", [str(session)]:
                self._require(session)
                return StatusReply.model_validate(
                    self._runtime.progress(), from_attributes=True
                ).to_wire()
            case _:
                raise RpcFaultError(
                    FaultCode.BAD_REQUEST, f"invalid parameters for {method}; see system.methodHelp"
                )

    def _challenge(self, question: str) -> dict[str, Any]:
        if self._challenger is None:
            raise RpcFaultError(
                FaultCode.BAD_REQUEST,
                "this coordinator was started without --token-key, so it cannot prove who it is",
            )
        return asdict(self._challenger.challenge(question))

    async def _answer_site(self, method: str, token: str, *others: Any) -> Any:
        if self._sites is None or self._challenger is None:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this server offers no jobs to sites")
        if method == "fedcore.jobs":
            return self._sites.offer(
                self._challenger, token, _parse(SiteReport.model_validate, others[0])
            )
        if method == "fedcore.project":
            return self._sites.project(self._challenger, token)
        if method == "fedcore.model":
            return await self._sites.model(self._challenger, token, *others)
        return await self._sites.results(self._challenger, token)

    async def _register(self, hello: Hello, waiting: Waiting) -> dict[str, Any]:
        identity = self._identify(hello.token) if self._token_key else None
        try:
            if self._token_key:
                hello = _as_proven(hello, identity)
            if self._challenger is not None and hello.token.startswith(SITE):
                self._challenger.accept(hello.token)
            welcome = await self._ask(
                lambda ticket: msg.RegisterWorker(ticket, hello, secrets.token_urlsafe(24)), waiting
            )
        except RpcFaultError as fault:
            if (
                fault.code == FaultCode.NAME_IN_USE
                and hello.token.startswith(SITE)
                and self._sites is not None
            ):
                self._sites.contested[hello.token.split("/")[1]] += 1
            log_repeated(
                "registration_refused",
                "" if identity is None else identity.name,
                reason=fault.message[:_LOGGED_CHARS],
            )
            if (
                fault.code == FaultCode.BAD_REQUEST
                and (identity is not None or not self._token_key)
                and (versions := _versions(hello))
            ):
                raise RpcFaultError(fault.code, f"{fault.message} ({versions})") from None
            raise
        self._runtime.uploads.keep(self.authenticate)
        return welcome | {"resumable_uploads": True}

    async def _ask(
        self, make_input: Callable[[int], msg.Input], waiting: Waiting
    ) -> dict[str, Any]:
        reply = await self._runtime.call(make_input, waiting)
        if isinstance(reply, msg.Fault):
            raise RpcFaultError(reply.code, reply.message)
        return reply.to_wire() if isinstance(reply, Message) else {}

    def _require(self, session: str) -> None:
        """Raise if the session does not exist."""
        found = self._runtime.engine.members.find(session)
        if isinstance(found, msg.Fault):
            raise RpcFaultError(found.code, found.message)
        self.heard(session)

    def _inline_weights(self, session: str, version: int) -> bytes:
        self._require(session)
        path = self._runtime.versions.find(version)
        gone = RpcFaultError(FaultCode.BAD_REQUEST, f"version {version} no longer exists")
        if not self._runtime.engine.serves(version):
            raise gone
        try:
            size = path.stat().st_size
            if size > INLINE_LIMIT_BYTES:
                raise RpcFaultError(
                    FaultCode.TOO_LARGE,
                    f"version {version} has {size} bytes; download it from /v1/weights/{version}",
                )
            body = path.read_bytes()
        except FileNotFoundError:
            raise gone from None
        self.sent(size)
        return body

    async def weights(
        self, session: str, version: int, *, step: bool = False
    ) -> ModelFile | UploadRefusal:
        """Return the file of a global model, or of its delta from the previous one."""
        self.heard(session)
        path = (
            self._runtime.versions.step_path(version)
            if step
            else self._runtime.versions.find(version)
        )
        if not (self._runtime.engine.serves(version) and path.is_file()):
            return UploadRefusal(
                404, UploadReply(result="not_found", reason=f"version {version} no longer exists")
            )
        return ModelFile(path, f"step{version}" if step else f"v{version}")

    # -- uploads -----------------------------------------------------------------------------------

    async def begin_upload(
        self,
        session: str,
        round_number: int,
        base: str,
        length: int,
        headers: UploadHeaders = _NO_HEADERS,
    ) -> IncomingUpload | UploadRefusal:
        """Decide whether to accept an update, before its body is read."""
        runtime = self._runtime
        try:
            report = (
                _parse(UpdateReport.model_validate_json, headers.report.encode("latin-1"))
                if headers.report
                else None
            )
        except RpcFaultError as fault:
            return UploadRefusal(
                400,
                UploadReply(
                    result=FaultCode(fault.code).name.lower(),
                    reason=f"{REPORT_HEADER}: {fault.message}",
                ),
            )
        if headers.sum64 and not _SUM64.fullmatch(headers.sum64):
            return UploadRefusal(
                400,
                UploadReply(result="bad_request", reason=f"{SUM64_HEADER}: expected 16 hex digits"),
            )
        if headers.digest and not _DIGEST.fullmatch(headers.digest):
            return UploadRefusal(
                400,
                UploadReply(
                    result="bad_request",
                    reason=f"{DIGEST_HEADER}: expected 32 lowercase hex digits",
                ),
            )
        answer = await runtime.call(
            lambda ticket: msg.OfferUpload(session, ticket, round_number, base, length)
        )
        if isinstance(answer, msg.Fault):
            return UploadRefusal(
                401, UploadReply(result=answer.code.name.lower(), reason=answer.message)
            )
        assert isinstance(answer, msg.UploadAnswer)
        if answer.result != Result.ACCEPTED:
            return UploadRefusal(409, UploadReply(result=answer.result, reason=answer.reason))
        identity = UploadIdentity(
            self.authenticate(session),
            round_number,
            headers.digest,
            base,
            length,
            headers.compression,
        )
        incoming = self._resume_upload(identity, headers.offset) or self._create_upload(
            session, identity, headers.sum64.lower()
        )
        if isinstance(incoming, IncomingUpload):
            incoming.session, incoming.report, incoming.offset = session, report, incoming.received
            runtime.partial_uploads.start(incoming)
            runtime.uploads_in_flight += 1
        return incoming

    def _resume_upload(
        self, identity: UploadIdentity, offset: int
    ) -> IncomingUpload | UploadRefusal | None:
        """Return the upload that a request continues, or None if it begins a new one."""
        partials = self._runtime.partial_uploads
        paused = partials.find(identity.worker, identity.round, identity.digest)
        # Same digest, but another base, size or encoding.
        if paused is not None and paused.identity != identity:
            partials.drop(identity.worker)
            paused = None
        expected = 0 if paused is None else paused.received
        if offset == expected:
            return paused
        reply = UploadReply(
            result="wrong_offset", reason=f"this upload continues at byte {expected}, not {offset}"
        )
        return UploadRefusal(409, reply, offset=expected)

    def _create_upload(
        self, session: str, identity: UploadIdentity, sum64: str
    ) -> IncomingUpload | UploadRefusal:
        runtime, spec = self._runtime, self._runtime.engine.spec
        round_number, length, compression = (
            identity.round,
            identity.size_bytes,
            identity.compression,
        )
        runtime.partial_uploads.drop(identity.worker)
        version = None if round_number == 0 else runtime.aggregator.base
        codec = (
            None if version is None and compression else runtime.aggregator.codec_of(compression)
        )
        if codec is None:
            text = (
                f"{COMPRESSION_HEADER}: {compression[:20]} is not valid for this job, whose "
                f"transport.upload is {spec.transport.upload}"
            )
            return UploadRefusal(400, UploadReply(result="bad_request", reason=text))
        if version is None:
            codec, limit = PLAIN, spec.workers.max_initial_bytes or DEFAULT_MAX_INITIAL_BYTES
            allowed = (
                f"the job allows {limit}; if the model is meant to be this large, raise "
                "spec.workers.maxInitialBytes"
            )
        else:
            limit, source = runtime.aggregator.size_limit(codec)
            limit, allowed = limit + _MAX_EXTRA_BYTES, f"{source} allows {limit}"
        if length > limit:
            return self._reject(
                session,
                round_number,
                Rejected(Rejection.LENGTH, f"{length} bytes; {allowed}"),
                0,
                status=413,
            )
        try:
            file = runtime.spool.take(
                length if not compression or version is None else version.layout.file_bytes
            )
        except OSError as error:
            return _spool_full(error)
        return IncomingUpload(
            session,
            round_number,
            file,
            version,
            length,
            sum64=sum64,
            max_norm=spec.aggregation.max_norm,
            codec=codec,
            identity=identity if identity.digest else None,
        )

    def upload_offset(self, session: str, round_number: int, digest: str) -> int:
        """Return how many bytes of a paused upload have been received, which is the offset at which
        it resumes.
        """
        self.heard(session)
        paused = self._runtime.partial_uploads.find(
            self.authenticate(session), round_number, digest
        )
        return 0 if paused is None else paused.received

    def pause_upload(self, incoming: IncomingUpload) -> None:
        """Keep a resumable upload whose request has ended before its last byte."""
        self._runtime.partial_uploads.pause(incoming)
        self._end_request(incoming)

    def _end_request(self, incoming: IncomingUpload) -> None:
        self._runtime.partial_uploads.forget(incoming)
        self._runtime.uploads_in_flight -= 1
        self._runtime.bytes_received += incoming.received - incoming.offset

    async def finish_upload(self, incoming: IncomingUpload, sum64: str) -> tuple[int, UploadReply]:
        """Respond to an update whose body is complete.

        If its report came with it, the engine decides on it now.
        """
        runtime = self._runtime
        announced, found = (
            (incoming.sum64, sum64)
            if incoming.identity is None
            else (incoming.identity.digest, incoming.digest)
        )
        if announced and found and found != announced:
            self.discard_upload(incoming)
            self.refused("damaged")
            return 503, UploadReply(
                result="busy",
                reason=f"the body has the checksum {found}, not {announced}; send it again",
            )
        checked = incoming.finish()
        if isinstance(checked, Rejected):
            refusal = self.discard_upload(incoming)
            assert refusal is not None
            return refusal.status, refusal.reply
        self._end_request(incoming)
        upload = Upload(
            secrets.token_urlsafe(12),
            incoming.session,
            incoming.round,
            incoming.file,
            checked,
            incoming.size_bytes,
            runtime.now(),
        )
        runtime.uploads.hold(upload)
        if incoming.report is None:
            return 201, UploadReply(upload=upload.id, bytes=upload.size_bytes, sum64=sum64 or None)
        try:
            answer = await self._report(
                upload.session,
                upload.round,
                incoming.report.model_copy(update={"upload": upload.id}),
            )
        except RpcFaultError as fault:
            return 401, UploadReply(result=FaultCode(fault.code).name.lower(), reason=fault.message)
        reply = UploadReply(
            bytes=upload.size_bytes, sum64=sum64 or None, result=answer.result, reason=answer.reason
        )
        return _STATUS[Result(reply.result)], reply

    async def next_task(
        self, session: str, request: NextRequest, waiting: Waiting = nullcontext
    ) -> NextReply:
        """Wait briefly for the next task of a worker that has just reported.

        If its global model is small, attach it.
        """
        runtime, began = self._runtime, self._runtime.now()
        task = await runtime.call(
            lambda ticket: msg.RequestTask(session, ticket, request.wait_seconds, with_answer=True),
            waiting,
        )
        waited = round(runtime.now() - began, 4)
        if not isinstance(task, TaskOrder) or task.kind is TaskKind.WAIT:
            return NextReply(waited_seconds=waited)
        may_download = (
            task.base is not None
            and runtime.engine.serves(task.base.version)
            and self.authenticate(session)
        )
        href, weights = (
            self._attachments.find(task, request, runtime.engine.spec.workers.replicas)
            if may_download
            else (None, b"")
        )
        self.sent(len(weights))
        return NextReply(task=task, waited_seconds=waited, attached=href, weights=weights)

    def discard_upload(self, incoming: IncomingUpload) -> UploadRefusal | None:
        """Discard an incomplete or refused update, and return the response if it was refused."""
        problem = incoming.problem
        self._end_request(incoming)
        self._runtime.spool.give_back(incoming.file, discard_bytes=isinstance(problem, OSError))
        if isinstance(problem, OSError):
            return _spool_full(problem)
        return (
            None
            if problem is None
            else self._reject(incoming.session, incoming.round, problem, incoming.received)
        )

    async def _submit(
        self, session: str, round_number: int, update: dict[str, Any], waiting: Waiting
    ) -> dict[str, Any]:
        weights = update.pop("weights", None)
        report = _parse(UpdateReport.model_validate, update)
        if weights is not None:
            if isinstance(weights, str):  # from clients without a type for base64
                with contextlib.suppress(ValueError):
                    weights = base64.b64decode("".join(weights.split()), validate=True)
            if not isinstance(weights, bytes):
                raise RpcFaultError(
                    FaultCode.BAD_REQUEST, "weights: expected a safetensors file as base64"
                )
            with waiting():
                status, reply = await self._take_inline(session, round_number, report.base, weights)
            if status != 201:
                return SubmitReply(result=reply.result, reason=reply.reason).to_wire()
            report = report.model_copy(update={"upload": reply.upload})
        return (await self._report(session, round_number, report, waiting)).to_wire()

    async def _take_inline(
        self, session: str, round_number: int, base: str, body: bytes
    ) -> tuple[int, UploadReply]:
        incoming = await self.begin_upload(session, round_number, base, len(body))
        if isinstance(incoming, UploadRefusal):
            if incoming.status == 401:
                self._require(session)
            return incoming.status, incoming.reply
        writing = asyncio.get_running_loop().run_in_executor(None, incoming.write, memoryview(body))
        try:
            await asyncio.shield(writing)
        except asyncio.CancelledError:
            # The client has gone, but the thread still writes to the file.

            def discard(writing: asyncio.Future[None]) -> None:
                writing.exception()  # mark any exception as retrieved, or asyncio logs it
                self.discard_upload(incoming)

            writing.add_done_callback(discard)
            raise
        except BodyRefusedError:
            refusal = self.discard_upload(incoming)
            assert refusal is not None
            if refusal.status == 503:
                raise RpcFaultError(FaultCode.BUSY, refusal.reply.reason) from None
            return refusal.status, refusal.reply
        return await self.finish_upload(incoming, "")

    async def _report(
        self, session: str, round_number: int, report: UpdateReport, waiting: Waiting = nullcontext
    ) -> SubmitReply:
        upload = (
            self._runtime.uploads.find(session, report.upload, round_number)
            if report.upload
            else None
        )
        rejection, detail = self._check_report(report, upload, round_number)
        size = 0 if upload is None else upload.size_bytes
        received_at = None if upload is None else upload.received_at
        arguments = (round_number, report, size, rejection, detail, received_at)
        reply = await self._runtime.call(
            lambda ticket: msg.SubmitUpdate.from_report(session, ticket, *arguments), waiting
        )
        if isinstance(reply, msg.Fault):
            raise RpcFaultError(reply.code, reply.message)
        assert isinstance(reply, SubmitReply)
        return reply

    def _check_report(
        self, report: UpdateReport, upload: Upload | None, round_number: int
    ) -> tuple[Rejection | None, str]:
        """Run the checks that need both the body and the report, or return the failed check that
        the worker reported.
        """
        if report.rejection is not None:
            return report.rejection, report.detail
        if not report.upload or (round_number == 0 and upload is not None):
            return None, ""
        if upload is None:
            return Rejection.LENGTH, "there is no such upload; send it again"
        clients = 1 if self._runtime.engine.spec.simulation is None else report.clients
        if not clients <= report.samples <= clients * MAX_SAMPLES:
            return (
                Rejection.SAMPLES,
                f"{report.samples} samples; allowed: {clients} to {clients * MAX_SAMPLES}",
            )
        detail = self._runtime.aggregator.refusal(upload)
        return (None, "") if detail is None else (Rejection.OUT_OF_RANGE, detail)

    def _reject(
        self,
        session: str,
        round_number: int,
        rejected: Rejected,
        size_bytes: int,
        *,
        status: int = 422,
    ) -> UploadRefusal:
        if round_number == 0:
            log_repeated(
                "first_weights_refused",
                self.authenticate(session),
                reason=f"{rejected.reason}: {rejected.detail}"[:_LOGGED_CHARS],
            )
        self._runtime.handle(
            msg.RejectUpload(session, round_number, rejected.reason, rejected.detail, size_bytes)
        )
        return UploadRefusal(
            status,
            UploadReply(
                result=str(Result.REJECTED), reason=f"{rejected.reason}: {rejected.detail}"
            ),
        )


def _versions(hello: Hello) -> str:
    """Return a note with both FedCore versions if they differ, since that may be why the worker is
    refused.

    Otherwise return "".
    """
    theirs = hello.client.removeprefix("fedcore/")
    return (
        ""
        if theirs in {hello.client, build_version()}
        else f"the worker has FedCore {theirs}, the coordinator {build_version()}"
    )


def _as_proven(hello: Hello, identity: Identity | None) -> Hello:
    """Check a worker's claimed identity against its token, which also supplies a missing index or
    attempt.
    """
    if identity is None:
        raise RpcFaultError(FaultCode.UNAUTHORIZED, "the token is wrong")
    claimed = {
        name: getattr(hello, name)
        for name in ("name", "index", "attempt")
        if name in hello.model_fields_set
    }
    for name, value in claimed.items():
        if value not in {None, getattr(identity, name)}:
            text = (
                f"the token belongs to {identity.name}, attempt {identity.attempt}, but the "
                f"worker claims {name} {value}"
            )
            raise RpcFaultError(
                FaultCode.UNAUTHORIZED,
                f"{text}; start it with this index and attempt, or with another token",
            )
    return hello.model_copy(update={"index": identity.index, "attempt": identity.attempt})


def _parse(validate: Callable[[Any], Parsed], data: Any) -> Parsed:
    try:
        return validate(data)
    except ValidationError as error:
        first = error.errors()[0]
        worker = ".".join(str(part) for part in first["loc"]) or "the struct"
        raise RpcFaultError(FaultCode.BAD_REQUEST, f"{worker}: {first['msg']}") from None


def _spool_full(error: OSError) -> UploadRefusal:
    return UploadRefusal(
        503,
        UploadReply(result="busy", reason=f"cannot store the upload: {error}"),
        retry_after_seconds=_BUSY_SECONDS,
    )
