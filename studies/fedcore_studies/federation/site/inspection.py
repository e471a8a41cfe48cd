"""The checks that depend on an offer alone, such as parsing its formula and its codebook.

A hub decides how long they take. So they run once for each offer, in a process of their own with a
limit on its CPU time, where they cannot delay a withdrawal. That process reads no data.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from pydantic import TypeAdapter

from fedcore._util.installation import is_analysis
from fedcore._util.text import printable
from fedcore.client.exit_status import PublicCause
from fedcore.supervision.processes import child_environment
from fedcore.version import build_version
from fedcore_studies.disclosure_level import Disclosure, is_built_in
from fedcore_studies.federation.offers import Offer, StudyRequest
from fedcore_studies.federation.site.admission import (
    check_codebook,
    find_offer_disclosure,
    find_source,
)
from fedcore_studies.federation.site.causes import MAX_CPU_SECONDS, CauseKind, VerdictCause
from fedcore_studies.federation.site.verdicts import StoredModel

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_RETRY_SECONDS = 30.0


class Inspection(StoredModel):
    """The outcome of the checks."""

    key: str
    obstacle: VerdictCause | None = None
    disclosure: Disclosure | None = None
    """What a job reveals, if it has passed."""


class WantedInspection(NamedTuple):
    """An offer to inspect, and the key of its hub."""

    hub: str
    offer: Offer | StudyRequest


def inspection_key(offer: Offer | StudyRequest) -> str:
    """Return a text that changes whenever the outcome of an inspection could."""
    return f"{build_version()} {offer.spec_sha256}"


def has_expressions(offer: Offer | StudyRequest) -> bool:
    """Return whether an offer has a codebook or an analysis. Others take no time to inspect."""
    if offer.study.codebook is not None:
        return True
    if isinstance(offer, StudyRequest):
        return False
    return is_analysis(offer.entrypoint) or "codebook" in offer.parameters


def inspect_offer(offer: Offer | StudyRequest) -> Inspection:
    """Carry out the checks in this process."""
    inspection = Inspection(key=inspection_key(offer))
    try:
        if isinstance(offer, StudyRequest):
            check_codebook(offer.study.codebook)
        elif find_source(offer.entrypoint) == "built-in" and not is_built_in(offer.entrypoint):
            inspection.obstacle = VerdictCause(CauseKind.ANALYSIS_MISSING)
        else:
            inspection.disclosure = find_offer_disclosure(offer)
    except Exception as error:  # noqa: BLE001 - the offer is untrusted
        inspection.obstacle = VerdictCause(CauseKind.AGAINST_POLICY, printable(str(error)))
    return inspection


class InspectionProcess:
    """A child process that inspects one offer at a time. It is started when it is needed."""

    def __init__(self, cpu_seconds: float = MAX_CPU_SECONDS) -> None:
        self._command = [sys.executable, "-P", "-m", __name__, str(cpu_seconds)]
        self._child: subprocess.Popen[bytes] | None = None

    def inspect(self, offer: Offer | StudyRequest) -> Inspection:
        """Wait for the inspection of an offer. A failure of the process becomes its obstacle."""
        key = inspection_key(offer)
        try:
            answer = self._exchange(offer.model_dump_json(by_alias=True).encode())
            return Inspection.model_validate_json(answer).model_copy(update={"key": key})
        except (OSError, ValueError):
            exit_code = self.close()
        if exit_code == -signal.SIGPROF:
            return Inspection(key=key, obstacle=VerdictCause(CauseKind.TOO_COSTLY))
        detail = "the process that checks offers has failed; see the site's log and its free memory"
        return Inspection(
            key=key, obstacle=VerdictCause(CauseKind.FAULT, detail, PublicCause.FAILED)
        )

    def _exchange(self, line: bytes) -> bytes:
        if self._child is None:
            self._child = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=child_environment(os.environ, {}),
                process_group=0,
            )
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._child.stdin.write(line + b"\n")
        self._child.stdin.flush()
        return self._child.stdout.readline()

    def interrupt(self) -> None:
        """Kill the process. Any thread may call this."""
        child = self._child
        if child is not None:
            child.kill()

    def close(self) -> int | None:
        """End the process, and return its exit code, or None if there was none."""
        child = self._child
        self._child = None
        if child is None:
            return None
        with suppress(BrokenPipeError), child:
            child.kill()
        return child.returncode


class Inspector:
    """Inspects the offers that the agent asks for, and calls ``wake`` from a thread after each."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.results: dict[str, Inspection] = {}
        """By `inspection_key`. The mapping is replaced, and never changed."""
        self.process = InspectionProcess()
        self._wake = wake
        self._thread: threading.Thread | None = None
        self._finished: list[Inspection] = []
        self._retry_at = 0.0
        self._seconds_used: defaultdict[str, defaultdict[str, float]] = defaultdict(
            lambda: defaultdict(float)
        )
        """By hub and namespace, since the last time that no offer was waiting."""

    @property
    def is_busy(self) -> bool:
        """Whether an inspection has been started, and not yet collected."""
        return self._thread is not None

    def collect(self) -> dict[str, Inspection]:
        """Return `results`, after adding an inspection that has just finished."""
        if self._finished:
            inspection = self._finished.pop()
            self.results = self.results | {inspection.key: inspection}
            self._thread = None
        return self.results

    def sync(self, wanted: Mapping[str, WantedInspection]) -> None:
        """Forget the results that are no longer wanted, and start the next inspection."""
        self.results = {key: result for key, result in self.results.items() if key in wanted}
        if self.is_busy:
            return
        due = [request for key, request in wanted.items() if self._is_due(key)]
        if not due:
            self._seconds_used.clear()
            return
        # Costly offers delay only further offers of their own hub and namespace.
        request = min(due, key=self._rank)
        self._thread = threading.Thread(target=self._inspect, args=(request,), daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Break off a running inspection, and end the process."""
        self.process.interrupt()
        if self._thread is not None:
            self._thread.join()
        self.process.close()

    def _rank(self, request: WantedInspection) -> tuple[float, float]:
        """Order offers by the time that their hub has used, and then by their namespace's."""
        by_namespace = self._seconds_used[request.hub]
        return sum(by_namespace.values()), by_namespace.get(request.offer.namespace, 0.0)

    def _is_due(self, key: str) -> bool:
        if key not in self.results:
            return True
        return _is_fault(self.results[key]) and time.monotonic() >= self._retry_at

    def _inspect(self, request: WantedInspection) -> None:
        started = time.monotonic()
        inspection = self.process.inspect(request.offer)
        self._seconds_used[request.hub][request.offer.namespace] += time.monotonic() - started
        if _is_fault(inspection):
            self._retry_at = time.monotonic() + _RETRY_SECONDS
        self._finished.append(inspection)
        self._wake()


def _is_fault(inspection: Inspection) -> bool:
    return inspection.obstacle is not None and inspection.obstacle.kind is CauseKind.FAULT


def _serve(cpu_seconds: float) -> None:
    """Answer each offer on standard input, until the site closes that or dies."""
    offers: TypeAdapter[Offer | StudyRequest] = TypeAdapter(Offer | StudyRequest)
    for line in sys.stdin.buffer:
        # Without a handler, this timer's signal ends the process even inside a library's C code.
        signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
        inspection = inspect_offer(offers.validate_json(line, strict=False))
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.buffer.write(inspection.model_dump_json().encode() + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve(float(sys.argv[1]))
