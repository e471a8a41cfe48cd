"""Random histories of a job against the engine's invariants, and against a model of what the rules
ask for.

FEDCORE_HYPOTHESIS_EXAMPLES sets how many histories; ``--hypothesis-show-statistics`` tells how many
rounds they closed.
"""

from __future__ import annotations

import math
import os
from fractions import Fraction
from itertools import count

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import event as note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from fedcore.coordinator.assembly import build_engine
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.saved_state import EngineState
from fedcore.engine.state import Stage
from fedcore.protocol.causes import Departure
from fedcore.protocol.events import (
    QuorumLost,
    QuorumRegained,
    RoundClosed,
    RoundDeadlineMissed,
    RoundOpened,
    SpecChanged,
)
from fedcore.protocol.messages import PROTOCOL, Hello, OrderKind, UpdateReport, Welcome
from fedcore.protocol.reasons import EXIT_CODE, EndReason, Phase, Rejection
from fedcore.spec import Spec

EXAMPLES = int(os.environ.get("FEDCORE_HYPOTHESIS_EXAMPLES", "150"))
INDEXES = st.integers(0, 4)
ATTEMPTS = st.integers(1, 3)
WAITS = st.sampled_from([0.0, 0.5, 0.5, 3.0, 3.0, 16.0, 70.0])
RARELY = st.sampled_from([True] + [False] * 5)
ALMOST_NEVER = st.sampled_from([True] + [False] * 29)
"""For what ends a job: a history that ends early closes no rounds."""
ALL = frozenset({OrderKind.TRAIN, OrderKind.EVALUATE, OrderKind.INIT})
KINDS = st.sampled_from([frozenset({OrderKind.TRAIN}), ALL, ALL | {OrderKind.FINISH}])
AFTER_THE_LAST_ROUND = {Stage.EVALUATING, Stage.FINISHING}


class Rounds(RuleBasedStateMachine):
    """Registers, asks, submits, loses, restarts and resizes at random; keeps a log of all events to
    replay.
    """

    @initialize(
        replicas=st.integers(1, 5),
        rounds=st.integers(1, 4),
        percent=st.sampled_from([1, 50, 75, 75, 100]),
        least=st.sampled_from([1, 1, 1, 2]),
        grace=st.sampled_from([None, 0, 5]),
        policy=st.sampled_from(["fixed", "balanced"]),
        loss=st.sampled_from([0, 40, 900]),
        warm=st.sampled_from([True, True, True, False]),
        asks=st.sampled_from([None, None, 1, 2, 3]),
    )
    def begin(self, replicas, rounds, percent, least, grace, policy, loss, warm, asks):
        least = min(least, replicas, asks or replicas)
        quorum = {
            "percent": percent,
            "minWorkers": least,
            "roundTimeoutSeconds": 60,
            "lossGracePeriodSeconds": loss,
        }
        if asks is not None:
            quorum["workersPerRound"] = asks
        if grace is not None:
            quorum["graceSeconds"] = grace
        self.spec = Spec.model_validate(
            {
                "rounds": rounds,
                "task": {"entrypoint": "a:b"},
                "workers": {"replicas": replicas},
                "quorum": quorum,
                "workload": {"policy": policy, "epochs": 2},
                "startupDeadlineSeconds": 300,
            }
        )
        self.now = 10.0
        self.tickets = count(1)
        self.uploads = count(1)
        self.open_tickets: set[int] = set()
        self.replies: dict[int, msg.Reply] = {}
        self.counted: dict[int, list[str]] = {}
        self.samples: dict[int, int] = {}
        self.gone_for_good: set[int] = set()
        self.lost_since: float | None = None
        self.lost_before = 0.0
        self.closed: list[int] = []
        self.ends: list[msg.JobEnd] = []
        self.pending: msg.AggregateRound | msg.AdoptInitial | None = None
        self.checkpoints: dict[int, dict] = {}
        self.shut = False
        self.resized = False
        self._boot(None)
        if warm:
            self.everybody_arrives()
            self.somebody_works(0, 1)
            self.disk_answers(works=True)

    def _boot(self, saved, lost_seconds=0.0):
        self.origin = (self.spec, self.now, saved, lost_seconds)
        self.history: list[tuple[msg.Input, float]] = []
        self.said: list[msg.Effect] = []
        self.engine = build_engine(
            self.spec, "run", self.now, saved=saved, lost_seconds=lost_seconds
        )
        self.open_tickets.clear()
        self.gone_for_good.clear()
        self.rounds_with_dropouts: set[int] = set()
        self.decided = False
        self.pending = None
        self._take(self.engine.start(self.now))

    # -- the model: what the rules say, told from the job file and from what was said --------------

    @property
    def required(self):
        """Share of the workers that a round asks, rounded up, and never below the floor.

        It depends on the *declared* workers.
        """
        return max(
            self.spec.quorum.min_workers,
            math.ceil(Fraction(self.spec.quorum.percent, 100) * self.asked),
        )

    @property
    def asked(self):
        return min(self.spec.quorum.workers_per_round or 1000, self.spec.workers.replicas)

    @property
    def base(self):
        return "" if self.engine.version is None else f"base{self.engine.version}"

    @property
    def lost_seconds(self):
        return 0.0 if self.lost_since is None else self.lost_before + self.now - self.lost_since

    def _judge_close(self, fields):
        number = fields["round"]
        assert fields["required"] == self.required
        assert self.required <= fields["accepted"] <= fields["participants"]
        assert fields["accepted"] == len(self.counted[number])
        assert fields["samples"] == self.samples[number]

    def _judge_end(self, reason):
        """See that there is cause, at the moment of the decision: while a version is being written,
        the end itself comes later.
        """
        match reason:
            case EndReason.COMPLETED:
                assert self.engine.version == self.spec.rounds == len(self.closed)
            case EndReason.QUORUM_LOST:
                assert 0 < self.spec.quorum.loss_grace_period_seconds <= self.lost_seconds + 1e-6
            case EndReason.QUORUM_UNREACHABLE:
                assert self._can_still_come < self.required

    @property
    def _can_still_come(self):
        return self.spec.workers.replicas - len(
            [index for index in self.gone_for_good if index < self.spec.workers.replicas]
        )

    # -- what the engine says ----------------------------------------------------------------------

    def _send(self, event):
        self.history.append((event, self.now))
        self._take(self.engine.handle(event, self.now))

    def _take(self, effects):
        self.said += effects
        for effect in effects:
            match effect:
                case msg.Answer(ticket, reply):
                    assert ticket in self.open_tickets, "answered twice, or never asked"
                    self.open_tickets.remove(ticket)
                    self.replies[ticket] = reply
                    if isinstance(reply, Welcome) and self.registering:
                        self.gone_for_good.discard(reply.index)
                case msg.Merge(_, worker, samples):
                    assert self.engine.round_open or self.pending is None
                    workers = self.counted.setdefault(self.engine.current_round, [])
                    assert worker not in workers, "at most one count per (worker, round)"
                    workers.append(worker)
                    self.samples[self.engine.current_round] = (
                        self.samples.get(self.engine.current_round, 0) + samples
                    )
                case msg.AggregateRound(version, checkpoint):
                    assert self.pending is None
                    assert version == len(self.closed) + 1
                    closing = [
                        fields for name, fields in checkpoint["closed"] if name == "round_closed"
                    ]
                    assert [fields["round"] for fields in closing] == [version]
                    self._judge_close(closing[0])
                    self.pending = effect
                    self.checkpoints[version] = dict(checkpoint)
                case msg.AdoptInitial(_, checkpoint):
                    assert self.pending is None
                    self.pending = effect
                    self.checkpoints[0] = dict(checkpoint)
                case RoundClosed() if effect.outcome != "aborted":
                    self.closed.append(effect.round)
                case RoundOpened() | RoundDeadlineMissed():
                    assert effect.required == self.required
                case SpecChanged():
                    assert (effect.rounds, effect.workers, effect.required) == (
                        self.spec.rounds,
                        self.spec.workers.replicas,
                        self.required,
                    )
                case QuorumLost():
                    assert effect.required == self.required
                    assert self.lost_since is None, "lost twice"
                    self.lost_since, self.lost_before = self.now, 0.0
                case QuorumRegained():
                    assert effect.lost_s == pytest.approx(self.lost_seconds, abs=2e-3)
                    self.lost_since = None
                case msg.JobEnd():
                    if not self.decided:
                        self._judge_end(effect.reason)
                    self.ends.append(effect)
                case msg.Shutdown():
                    assert self.ends
                    assert not self.shut
                    self.shut = True

        if self.engine.state.pending_end is not None and not self.decided:
            self.decided = True
            self._judge_end(self.engine.state.pending_end[0])

    def _call(self, make):
        ticket = next(self.tickets)
        self.open_tickets.add(ticket)
        self._send(make(ticket))
        return self.replies.get(ticket)

    @rule(wait=WAITS)
    def time_passes(self, wait):
        until = self.now + wait
        for _ in range(1000):
            deadline = self.engine.next_deadline()
            if deadline is None or deadline > until:
                break
            self.now = max(self.now, deadline)
            self._send(msg.Tick())
            again = self.engine.next_deadline()
            assert again is None or again > self.now, "a deadline that passed must move"
        self.now = until

    @rule(
        index=INDEXES,
        attempt=ATTEMPTS,
        process=st.integers(1, 2),
        kinds=KINDS,
        samples=st.sampled_from([10, 10, 10, 0]),
    )
    def register(self, index, attempt, process, kinds, samples):
        hello = Hello(
            protocol=PROTOCOL,
            name=f"w{index}",
            partial_work=index != 0,
            index=index,
            attempt=attempt,
            instance=f"{index}.{attempt}.{process}",
            samples=samples,
            eval_samples=4,
            tasks=kinds,
        )
        self.registering = samples
        self._call(lambda ticket: msg.RegisterWorker(ticket, hello, f"{index}.{attempt}"))

    @rule()
    def everybody_arrives(self):
        for index in range(self.spec.workers.replicas):
            if not (worker := self.engine.members.at(index)) or not worker.live:
                self.register(index, self.engine.members.attempts.get(index, 1), 1, ALL, 10)

    @precondition(lambda self: self.engine.members.live_count > 0)
    @rule(pick=st.integers(0, 4), times=st.sampled_from([1, 1, 2]))
    def somebody_works(self, pick, times):
        """Ask as a worker does, and answer the task that is at hand; sometimes twice, as after a
        lost answer.
        """
        live = list(self.engine.members.live())
        self._work(live[pick % len(live)], times)

    @precondition(lambda self: self.engine.members.live_count > 0)
    @rule(times=st.sampled_from([1, 1, 2]))
    def everybody_works(self, times):
        """Let whoever lives answer what there is to do: the open round closes if they are enough,
        and only then.
        """
        for worker in list(self.engine.members.live()):
            self._work(worker, times)

    @rule()
    def a_round_goes_well(self):
        self.everybody_arrives()
        self.everybody_works(1)
        if self.pending is not None:
            self.disk_answers(works=True)

    def _work(self, worker, times):
        self._call(lambda ticket: msg.RequestOrder(worker.session, ticket, 5.0))
        number, base = self.engine.current_round, self.base
        for _ in range(times):
            report = UpdateReport(
                base=base,
                samples=10,
                metrics={"accuracy": 0.5},
                eval_samples=4,
                seconds=1.0,
                upload=f"u{next(self.uploads)}",
            )
            if self.engine.stage in AFTER_THE_LAST_ROUND:
                report = report.model_copy(update={"upload": ""})
            self._call(
                lambda ticket: msg.SubmitUpdate.from_report(
                    worker.session,
                    ticket,
                    number,
                    report,  # noqa: B023 - called at once
                    100,
                )
            )

    @precondition(lambda self: self.engine.members.live_count > 0)
    @rule(survivors=st.sets(INDEXES, max_size=4))
    def the_others_fall_silent(self, survivors):
        for _ in range(4):
            for index in survivors:
                worker = self.engine.members.at(index)
                if worker is not None and worker.live:
                    self._send(msg.SignOfLife(worker.session))
            self.time_passes(4.0)

    @rule(index=INDEXES, attempt=ATTEMPTS)
    def hear(self, index, attempt):
        self._send(msg.SignOfLife(f"{index}.{attempt}"))

    @rule(index=INDEXES, attempt=ATTEMPTS, number=st.integers(0, 4), really=RARELY)
    def body_is_refused(self, index, attempt, number, really):
        # Refused first weights that are wanted end the job.
        if really and (number or self.engine.stage is not Stage.INIT):
            self._send(msg.RejectUpload(f"{index}.{attempt}", number, Rejection.LAYOUT, "w", 100))

    @rule(index=INDEXES, attempt=ATTEMPTS)
    def ask(self, index, attempt):
        self._call(lambda ticket: msg.RequestOrder(f"{index}.{attempt}", ticket, 5.0))

    @rule(index=INDEXES, attempt=ATTEMPTS, number=st.integers(0, 5), done=st.floats(0, 1))
    def beat(self, index, attempt, number, done):
        self._call(lambda ticket: msg.Heartbeat(f"{index}.{attempt}", ticket, number, done, 5.0))

    @rule(
        index=INDEXES,
        attempt=ATTEMPTS,
        behind=st.sampled_from([0, 0, 0, 0, 1]),
        wrong_base=st.sampled_from([False, False, False, True]),
        rejection=st.sampled_from([None, None, None, Rejection.NON_FINITE]),
        samples=st.sampled_from([10, 10, 3, 0, 11]),
        declined=st.sampled_from(["", "", "", "busy"]),
    )
    def submit(self, index, attempt, behind, wrong_base, rejection, samples, declined):
        number = max(self.engine.current_round - behind, 0)
        base = (
            "nonsense" if wrong_base else "" if self.engine.version is None else f"base{number - 1}"
        )
        report = UpdateReport(
            base=base,
            samples=samples,
            metrics={"accuracy": 0.5},
            eval_samples=4,
            seconds=1.0,
            upload=f"u{next(self.uploads)}",
            declined=declined,
        )
        self._call(lambda ticket: msg.OfferUpload(f"{index}.{attempt}", ticket, number, base, 100))
        self._call(
            lambda ticket: msg.SubmitUpdate.from_report(
                f"{index}.{attempt}", ticket, number, report, 100, rejection
            )
        )

    @rule(index=INDEXES, attempt=ATTEMPTS)
    def measure(self, index, attempt):
        report = UpdateReport(base=self.base, metrics={"accuracy": 0.5}, eval_samples=4)
        self._call(
            lambda ticket: msg.SubmitUpdate.from_report(
                f"{index}.{attempt}", ticket, self.engine.version or 0, report
            )
        )

    @rule(index=INDEXES, attempt=ATTEMPTS, really=RARELY)
    def leave(self, index, attempt, really):
        if really:
            self._call(
                lambda ticket: msg.LeaveJob(
                    f"{index}.{attempt}", ticket, Departure.from_wire("drained")
                )
            )

    @precondition(lambda self: self.pending is not None)
    @rule(works=st.sampled_from([True] * 39 + [False]))
    def disk_answers(self, works):
        version = self.pending.version if isinstance(self.pending, msg.AggregateRound) else 0
        self.pending = None
        self._send(
            msg.ModelCommitted(version, f"base{version}", 100)
            if works
            else msg.CommitFailed("no space left")
        )

    def _change(self, quorum=None, replicas=None, **fields):
        workers = (
            self.spec.workers
            if replicas is None
            else self.spec.workers.model_copy(update={"replicas": replicas})
        )
        quorum = {
            "min_workers": min(self.spec.quorum.min_workers, workers.replicas),
            **(quorum or {}),
        }
        self.resized = True
        self.spec = self.spec.model_copy(
            update={
                "workers": workers,
                "quorum": self.spec.quorum.model_copy(update=quorum),
                **fields,
            }
        )
        self._send(msg.ChangeSpec(self.spec))

    @rule(replicas=st.integers(1, 5), more_rounds=st.integers(0, 1), really=RARELY)
    def change_size(self, replicas, more_rounds, really):
        if really:
            self._change(replicas=replicas, rounds=self.spec.rounds + more_rounds)

    @rule(
        percent=st.sampled_from([1, 50, 75, 100]),
        timeout=st.sampled_from([30, 60, 90]),
        really=RARELY,
    )
    def change_quorum(self, percent, timeout, really):
        if really:
            self._change(quorum={"percent": percent, "round_timeout_seconds": timeout})

    @rule(index=INDEXES, really=RARELY)
    def gone(self, index, really):
        if really:
            self.gone_for_good.add(index)
            self._send(msg.GiveUpWorker(index, "budget spent"))

    @precondition(lambda self: self.gone_for_good)
    @rule(data=st.data())
    def revived(self, data):
        index = data.draw(st.sampled_from(sorted(self.gone_for_good)))
        self.gone_for_good.discard(index)
        self._send(msg.ReviveWorker(index))

    @rule(really=ALMOST_NEVER)
    def end_is_asked(self, really):
        if really:
            self._send(msg.EndJob(EndReason.NON_RETRYABLE_EXIT, "a worker cannot ever work"))

    @precondition(lambda self: self.engine.version is not None and not self.ends)
    @rule(really=st.sampled_from([True, False, False]))
    def coordinator_dies(self, really):
        """Restart from the newest durable version: the open round collects anew."""
        if not really:
            return
        version = self.engine.version
        self.counted = {
            number: workers for number, workers in self.counted.items() if number <= version
        }
        self.samples = {
            number: samples for number, samples in self.samples.items() if number <= version
        }
        lost = self.engine.quorum.lost_seconds(self.now)
        if self.lost_since is not None:
            self.lost_before, self.lost_since = max(self.lost_seconds, 0.001), self.now
            lost = max(lost, 0.001)
        self._boot(
            EngineState.model_validate(
                {**self.checkpoints[version], "base": f"base{version}", "size_bytes": 100}
            ),
            lost,
        )

    @invariant()
    def open_rounds_have_deadlines(self):
        if self.engine.round_open:
            deadline = self.engine.state.deadline
            assert deadline is not None
            assert self.now <= deadline <= self.now + self.spec.quorum.timeout_seconds
            assert self.engine.next_deadline() <= deadline

    @invariant()
    def quorum_is_counted_over_the_declared_workers(self):
        assert self.engine.required == self.required
        if self.engine.round_open:
            assert self.engine.round.accepted == len(self.counted.get(self.engine.round.number, []))
        judged = (
            self.engine.stage not in {Stage.STARTING, Stage.ENDED, *AFTER_THE_LAST_ROUND}
            and self.now >= self.engine.state.rejoin.until
        )
        if judged and self.engine.members.live_count < self.required:
            assert not self.engine.quorum.met
        if self.engine.stage not in {Stage.CLOSING, Stage.ENDED, *AFTER_THE_LAST_ROUND}:
            assert self._can_still_come >= self.required

    @invariant()
    def loss_clock_runs_while_the_quorum_is_lost_and_ends_the_job(self):
        if self.ends:
            return
        assert self.engine.quorum.met == (self.lost_since is None)
        assert self.engine.quorum.lost_seconds(self.now) == pytest.approx(
            self.lost_seconds, abs=1e-6
        )
        grace = self.spec.quorum.loss_grace_period_seconds
        if (
            grace
            and self.engine.stage not in {Stage.CLOSING, *AFTER_THE_LAST_ROUND}
            and self.now >= self.engine.state.rejoin.until
        ):
            assert self.lost_seconds <= grace

    @invariant()
    def every_wait_ends(self):
        if not self.shut and self.pending is None:
            assert self.engine.next_deadline() is not None

    @invariant()
    def no_more_workers_are_busy_than_a_round_asks(self):
        """Those that were lost, left or began to load their data again may come back after others
        were asked in their place.
        """
        current = self.engine.round
        if self.engine.stage is not Stage.OPEN or not self.engine.state.samples_workers:
            return
        if current.lost or not current.participants.keys() <= {
            worker.index for worker in self.engine.members.live()
        }:
            self.rounds_with_dropouts.add(current.number)
        if (
            current.number not in self.rounds_with_dropouts
            and not current.deadlines_missed
            and not self.resized
        ):
            assert (
                len(
                    [
                        one
                        for one in current.participants.values()
                        if one.answered in {None, "accepted"}
                    ]
                )
                <= self.asked
            )

    @invariant()
    def terminal_is_terminal(self):
        assert len(self.ends) <= 1
        if self.ends:
            end = self.ends[0]
            assert self.engine.end is end
            assert self.engine.phase is (
                Phase.SUCCEEDED if end.reason is EndReason.COMPLETED else Phase.FAILED
            )
            assert end.exit_code == EXIT_CODE[end.reason]

    @invariant()
    def nobody_beyond_the_declared_size_is_live(self):
        live = list(self.engine.members.live())
        assert all(worker.index < self.engine.spec.workers.replicas for worker in live)
        assert len(live) == self.engine.members.live_count

    def teardown(self):
        """Replaying the same events gives the same effects."""
        if not hasattr(self, "origin"):
            return
        note(f"closed {len(self.closed)} rounds")
        spec, now, saved, lost_seconds = self.origin
        twin = build_engine(spec, "run", now, saved=saved, lost_seconds=lost_seconds)
        said = twin.start(now)
        for event, at in self.history:
            said += twin.handle(event, at)
            twin.next_deadline()
        assert said == self.said


Rounds.TestCase.settings = settings(
    max_examples=EXAMPLES,
    stateful_step_count=50,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
TestRounds = Rounds.TestCase
# A broken invariant is shown by its shortest history, which takes a while to find.
TestRounds.pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
