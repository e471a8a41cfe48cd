"""The coordinator's side of sums across sites.

Workers ask for a sum while they are loading their task, so before any global model exists:

1. Each asks with only the sum's name and shapes, again and again, until all have asked.
2. Each sends its values. With secure aggregation, it sends keys instead, and then the masked
   values, in the same exchange that adds up the metrics of a final model.
3. Each gets the total, as does whoever asks for it later.

Until the first global model has the totals, the workers are their store: each brings its own along
when it registers with a restarted coordinator.
"""

from __future__ import annotations

import base64
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.text import first_names, printable
from fedcore.engine.feature import Feature
from fedcore.engine.slots import suspended_slots
from fedcore.engine.state import EndRequest, Stage
from fedcore.engine.welcome import make_welcome
from fedcore.protocol.events import SumMade
from fedcore.protocol.messages import SumStep
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.sums import (
    MAX_SUMS,
    MAX_VALUES,
    SumLayout,
    Total,
    TotalReply,
    add_packed,
    dump_totals,
    parse_totals,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
    from fedcore.protocol.messages import Hello, SumAnswer, Welcome
    from fedcore.protocol.sums import TotalRequest

TOTALS = "totals"
"""The entry of a checkpoint that has the result of `dump_totals`."""
_WAIT = TotalReply()
_MAX_NAMES = 5
_MAX_LAYOUT_CHARS = 300


class _Asker(NamedTuple):
    session: str
    layout: SumLayout


@dataclass(slots=True)
class _Attempt:
    """One try to collect a sum from certain processes. All mappings are by index."""

    number: int
    sessions: dict[int, str]
    values: dict[int, str] = field(default_factory=dict)
    """In base64, masked or not."""
    offers: dict[int, SumAnswer] = field(default_factory=dict)
    masked: SecureSum | None = None


class _FailedSumError(Exception):
    """The job has to fail, with this message."""


class SumsAcrossSites(Feature):
    """Makes each sum once. ``stored`` has the totals in the header of the job's start file."""

    def __init__(self, state: SharedState, stored: str = "") -> None:
        super().__init__(state)
        self._totals = parse_totals(stored)
        self._inherited = set(self._totals)
        self._has_recorded: set[str] = set()
        self._askers: dict[int, _Asker] = {}
        """The workers that wait for a sum which has not been made yet."""
        self._attempt = _Attempt(0, {})

    # -- the stored totals -------------------------------------------------------------------------

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Take over the totals that a worker has got from an earlier coordinator."""
        if hello.totals and self.state.stage is Stage.STARTING:
            with suppress(ValueError):  # its own check of the first model will stop that worker
                for total in parse_totals(hello.totals).values():
                    name = total.layout.name
                    if name in self._inherited:
                        self._record(self._totals[name])
                    elif name not in self._totals and self._has_room(total.layout):
                        self._store(total)
        return welcome

    def save(self) -> dict[str, Any]:
        """Save the totals, which then also go into the header of the global model."""
        # A job renews a sum by giving it another name. The old ones must not pile up over a long
        # chain of jobs, so a job with sums of its own passes on only those that it uses.
        has_own_sums = bool(self._totals.keys() - self._inherited)
        totals = self._list_used() if has_own_sums else self._totals.values()
        return {TOTALS: dump_totals(totals)} if totals else {}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the totals."""
        self._totals = parse_totals(saved.get(TOTALS))
        self._has_recorded = set(self._totals)

    def _list_used(self) -> list[Total]:
        return [total for name, total in self._totals.items() if name in self._has_recorded]

    def _has_room(self, layout: SumLayout) -> bool:
        sizes = [layout.size, *(total.layout.size for total in self._list_used())]
        return len(sizes) <= MAX_SUMS and sum(sizes) <= MAX_VALUES

    def _store(self, total: Total) -> None:
        name = total.layout.name
        self._totals[name] = total
        self._record(total)
        for index, asker in list(self._askers.items()):
            if asker.layout.name == name:
                del self._askers[index]
                self.state.awaited_sums.pop(index, None)

    def _record(self, total: Total) -> None:
        """Say once whose data is in a total."""
        name = total.layout.name
        if name not in self._has_recorded:
            self._has_recorded.add(name)
            is_inherited = name in self._inherited
            origin = " (start file)" if is_inherited else ""
            workers = [worker + origin for worker in total.workers]
            self.state.record(
                SumMade(name=name, size=total.layout.size, workers=workers, inherited=is_inherited)
            )

    # -- a request ---------------------------------------------------------------------------------

    def on_sum(self, worker: Worker, request: TotalRequest) -> TotalReply:
        """Answer a worker that asks for a sum across sites: with the total, or what to do next."""
        name = request.layout.name
        if name in self._totals:
            return self._hand_out(name)
        if self._is_too_late(worker):
            return TotalReply(refusal=f"the global model was made without the sum {name!r}")
        # An evaluator adds nothing to a sum.
        if not worker.trains:
            return _WAIT
        try:
            return self._collect(worker, request)
        except _FailedSumError as error:
            self.state.stop(EndRequest(EndReason.NON_RETRYABLE_EXIT, printable(str(error))))
            return _WAIT

    def _hand_out(self, name: str) -> TotalReply:
        """Return the reply that has a finished total."""
        total = self._totals[name]
        self._record(total)
        return TotalReply(total=dump_totals([total]))

    def _is_too_late(self, worker: Worker) -> bool:
        """Return whether this worker asks for a sum that the job is not going to make."""
        state = self.state
        if state.version is not None or state.spec.only_evaluates:
            return True
        # A worker that trains is live only once it has made all its sums.
        return not worker.trains and state.members.live_count > 0

    def _collect(self, worker: Worker, request: TotalRequest) -> TotalReply:
        """Return what a worker has to do next, or the total if its request has completed it."""
        self._askers[worker.index] = _Asker(worker.session, request.layout)
        self.state.awaited_sums[worker.index] = request.layout.name
        self._check_job(request.layout)
        self._compare_with_others(worker, request.layout)

        # 1. Wait for all workers. If one was restarted meanwhile, begin again.
        sessions = {index: asker.session for index, asker in self._current_askers().items()}
        have_all_asked = sessions.keys() >= self._members
        if not have_all_asked:
            return _WAIT
        if sessions != self._attempt.sessions:
            self._check_members(request.layout.name, sessions)
            self._attempt = _Attempt(self._attempt.number + 1, sessions)
        attempt = self._attempt

        # 2. Take what the worker has sent, and ask it for what is missing.
        if request.attempt == attempt.number:
            self._take(worker.index, request)
        if attempt.values.keys() != sessions.keys():
            return self._instruct(worker.index)

        # 3. Add the values up.
        self._store(self._add_values(request.layout))
        self._attempt = _Attempt(attempt.number, {})
        return self._hand_out(request.layout.name)

    @property
    def _members(self) -> set[int]:
        """The workers whose values are in each sum."""
        spec = self.state.spec
        return set(range(spec.workers.trainers)) - set(suspended_slots(spec))

    def _current_askers(self) -> dict[int, _Asker]:
        """Return the askers, except the processes that have left or were replaced."""
        current = {}
        for index, asker in self._askers.items():
            worker = self.state.members.at(index)
            if worker is not None and worker.session == asker.session:
                current[index] = asker
        return current

    def _check_job(self, layout: SumLayout) -> None:
        state = self.state
        if state.spec.privacy is not None:
            raise _FailedSumError(
                f"the sum {layout.name!r} would have no differential privacy; use public values "
                "instead, or remove spec.privacy"
            )
        if not self._has_room(layout):
            raise _FailedSumError(
                f"a job may make {MAX_SUMS} sums, with {MAX_VALUES} values in all"
            )
        for given_up in state.given_up_trainers:
            raise _FailedSumError(f"the sum {layout.name!r} needs all workers: {given_up.message}")

    def _compare_with_others(self, worker: Worker, layout: SumLayout) -> None:
        """Fail the job if another worker asks for another sum, or has gone on without this one."""
        others = {
            other.index: "no further sum" for other in self.state.members.live() if other.trains
        }
        for index, asker in self._current_askers().items():
            if layout != asker.layout:
                others[index] = f"the sum {str(asker.layout)[:_MAX_LAYOUT_CHARS]}"
        for index, other_sum in sorted(others.items()):
            raise _FailedSumError(
                f"{self.state.display_name(worker.index)} makes the sum "
                f"{str(layout)[:_MAX_LAYOUT_CHARS]}, but {self.state.display_name(index)} makes "
                f"{other_sum}; all workers must make the same calls in the same order, with the "
                "same columns and classes, for example with minlength"
            )

    def _check_members(self, name: str, indexes: Iterable[int]) -> None:
        """Fail the job if a site has been revoked or admitted since an earlier sum.

        A variance would be divided by the count of other sites, and the difference of two totals
        would reveal that site's part.
        """
        workers = set(map(self.state.display_name, indexes))
        for earlier_name, earlier in self._totals.items():
            differing = workers ^ set(earlier.workers)
            if differing and earlier_name not in self._inherited:
                raise _FailedSumError(
                    f"the sums {earlier_name!r} and {name!r} would differ by "
                    f"{first_names(sorted(differing), _MAX_NAMES)}, but all sums of a job need the "
                    "same sites; start a new run"
                )

    # -- one attempt -------------------------------------------------------------------------------

    def _take(self, index: int, request: TotalRequest) -> None:
        """Store a worker's values, keys or masked values."""
        attempt = self._attempt
        if self.state.spec.masking is None:
            if request.values is not None:
                attempt.values[index] = request.values
        elif request.sum is not None and attempt.masked is not None:
            self._take_masked_values(attempt.masked, index, request.sum)
        elif request.sum is not None and request.sum.offer is not None:
            attempt.offers[index] = request.sum
            if attempt.offers.keys() == attempt.sessions.keys():
                attempt.masked = self._begin_masked_sum(request.layout.name)

    def _instruct(self, index: int) -> TotalReply:
        attempt = self._attempt
        if attempt.masked is not None:
            is_sharing = attempt.masked.step is SumStep.SHARE
            order = attempt.masked.order(index) if is_sharing else None
            return TotalReply(attempt=attempt.number, order=order)
        has_contributed = index in attempt.values or index in attempt.offers
        return TotalReply(attempt=attempt.number, wants_contribution=not has_contributed)

    def _begin_masked_sum(self, name: str) -> SecureSum:
        from fedcore.privacy.secure_aggregation.metrics import TOTAL, context_of_total
        from fedcore.privacy.secure_aggregation.secure_sum import SecureSum

        spec = self.state.spec
        welcome = make_welcome(spec, self.state.run_id)
        context = context_of_total(welcome.run_id, welcome.signed_terms)
        colluding = spec.security.secure_aggregation.colluding
        offers = self._attempt.offers
        masked = SecureSum.begin(spec.groups(context.round), context, offers, colluding)

        holders: set[int] = set()
        for part in masked.parts:
            holders.update(part.metric_weights.get(TOTAL, ()))
        if holders != offers.keys():
            raise _FailedSumError(
                f"secure aggregation cannot hide the part of {self._name(offers.keys() - holders)} "
                f"in the sum {name!r}; each group needs enough sites (see quorum.workersPerRound)"
            )
        return masked

    def _take_masked_values(self, masked: SecureSum, index: int, answer: SumAnswer) -> None:
        from fedcore.privacy.secure_aggregation.metrics import TOTAL

        masked.take(index, answer)
        if masked.unable:
            self._attempt = _Attempt(self._attempt.number + 1, self._attempt.sessions)
        elif index in masked.statistics:
            if TOTAL not in masked.statistics[index]:
                raise _FailedSumError(
                    f"{self._name({index})} refuses a sum of these workers: it requires all sites, "
                    "or has made a sum with others before"
                )
            self._attempt.values[index] = masked.statistics[index][TOTAL]

    def _add_values(self, layout: SumLayout) -> Total:
        """Return the total of the complete attempt. The masks cancel in it."""
        try:
            terms = [
                base64.b64decode(text, validate=True) for text in self._attempt.values.values()
            ]
            values = add_packed(terms, layout.size)
        except ValueError as error:
            raise _FailedSumError(f"the sum {layout.name!r} is invalid: {error}") from None
        workers = [self.state.display_name(index) for index in sorted(self._attempt.values)]
        return Total(layout=layout, values=tuple(values), workers=tuple(dict.fromkeys(workers)))

    def _name(self, indexes: set[int]) -> str:
        return first_names(
            [self.state.display_name(index) for index in sorted(indexes)], _MAX_NAMES
        )
