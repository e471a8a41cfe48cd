"""The worker's side of sums across sites; `fedcore.sums.feature` describes the steps."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ASKED_TO_STOP, ExitReason, ExitStatus
from fedcore.client.protection import Protection
from fedcore.protocol.sums import (
    MAX_VALUES,
    Addend,
    TotalReply,
    TotalRequest,
    dump_totals,
    hash_basis,
    pack_values,
    parse_totals,
)
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.sums import Sums, check_allowance, describe_sum, look_up
from fedcore.worker.errors import SessionLostError

if TYPE_CHECKING:
    from threading import Event

    from fedcore.protocol.sums import SumLayout, Total
    from fedcore.tasks.sums import Parts, SumThreshold
    from fedcore.worker.gate import Gate
    from fedcore.worker.session import Session

_FIRST_PAUSE_SECONDS = 0.02
_LONGEST_PAUSE_SECONDS = 1.0


class WorkerSums:
    """Gets the totals that a worker's task asks for while it is created, and remembers them."""

    def __init__(self, session: Session, gate: Gate, stopping: Event) -> None:
        self._session = session
        self._gate = gate
        self._stopping = stopping
        self._protection = Protection()
        self._totals: dict[str, Total] = {}
        self._may_ask = True
        self._checked_header = ""

    def open(self, protection: Protection, threshold: SumThreshold) -> Sums:
        """Return what the task gets."""
        self._protection = protection
        return Sums(self._add_up, threshold)

    def close(self) -> None:
        """Ask for no further sums. A script that is started again gets the same totals."""
        self._may_ask = False

    def read_from_model(self, header: str) -> None:
        """Use the totals in `Layout.totals`, because the job has ended."""
        try:
            self._totals = parse_totals(header)
        except ValueError:
            raise WorkerExitError.invalid("the totals in the final model are malformed") from None
        self.close()

    def check_model(self, header: str) -> None:
        """Stop the worker unless a global model's `Layout.totals` has the totals that it uses.

        Masks are bound to the model. So a coordinator cannot give one site other class weights or
        another scaler, and thereby make its update stand out in a sum.
        """
        if not self._totals or (header and header == self._checked_header):
            return
        try:
            of_model = parse_totals(header)
        except ValueError:
            of_model = {}
        if any(of_model.get(name) != total for name, total in self._totals.items()):
            message = "the global model has other sums across sites than this worker was given"
            raise WorkerExitError(ExitStatus(ExitReason.CRASHED, message))
        self._checked_header = header

    def _add_up(self, name: str, arrays: Parts) -> Parts:
        if name not in self._totals and self._may_ask:
            layout = describe_sum(name, arrays)
            sizes = [total.layout.size for total in self._totals.values()]
            check_allowance([*sizes, layout.size], MAX_VALUES)
            self._gate.admit_sum_layout(layout, position=len(sizes))
            self._totals[name] = total = self._fetch(layout, arrays)
            self._session.totals = dump_totals(self._totals.values())
            log_event("sum", name=name, workers=", ".join(total.workers))
        return look_up(self._totals, name, arrays)

    def _fetch(self, layout: SumLayout, arrays: Parts) -> Total:
        """Ask for a total until it comes, and contribute to it if the coordinator wants that."""
        question = TotalRequest(layout=layout)
        request = question
        pause_seconds = _FIRST_PAUSE_SECONDS
        while True:
            reply = self._send(request)
            if reply.total is not None:
                return _read_total(reply.total, layout.name)
            if reply.refusal is not None:
                raise TaskRefusedError(
                    f"{reply.refusal}; use the code that has trained it, or start a new run"
                )

            if reply.wants_contribution:
                request = self._contribute(layout, arrays, reply.attempt)
                pause_seconds = _FIRST_PAUSE_SECONDS
            elif reply.order is not None:
                answer = self._protection.mask_total(reply.order)
                self._gate.note_sum_members(layout, reply.order)
                request = TotalRequest(layout=layout, attempt=reply.attempt, sum=answer)
            else:
                request = question
                self._stopping.wait(pause_seconds)
                pause_seconds = min(2 * pause_seconds, _LONGEST_PAUSE_SECONDS)
            if self._stopping.is_set():
                raise WorkerExitError(ASKED_TO_STOP)

    def _send(self, request: TotalRequest) -> TotalReply:
        try:
            return self._session.ask_for_sum(request)
        except SessionLostError as error:
            self._session.renew(error.session)
            return TotalReply()

    def _contribute(self, layout: SumLayout, arrays: Parts, attempt: int) -> TotalRequest:
        """Return the request with this worker's values, or with the keys that will mask them."""
        welcome = self._session.welcome
        # The coordinator is not trusted to have refused this.
        if welcome.privacy is not None or welcome.evaluator is not None:
            raise TaskRefusedError("a worker that is private or only evaluates adds to no sum")

        values = [value for array in arrays for value in array.ravel().tolist()]
        basis = hash_basis(layout, self._totals.values())
        addend = self._gate.admit_sum(layout, values, Addend(pack_values(values), basis))
        if self._protection.hides_metrics:
            offer = self._protection.offer_total(layout.name, addend)
            return TotalRequest(layout=layout, attempt=attempt, sum=offer)
        return TotalRequest(
            layout=layout, attempt=attempt, values=base64.b64encode(addend.packed).decode()
        )


def _read_total(text: str, name: str) -> Total:
    try:
        return parse_totals(text)[name]
    except (ValueError, KeyError):
        raise WorkerExitError.invalid("the coordinator has sent a malformed sum") from None
