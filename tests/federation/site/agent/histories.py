"""Play random histories of consent against the agent, and compare each pass with the model.

``python -m tests.federation.site.agent.histories SEED`` replays one, and ``START STOP`` a range.
"""

import random
import sys
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import replace

from fedcore.federation.site.records import SiteRecord
from tests.federation.site.agent.model import Consent, Job, Terms
from tests.federation.site.agent.world import CAUSE, DAY, World, id_of

STEPS = 30
MAX_OFFERS = 2
AMENDMENTS = [
    {"name": "lung"},
    {"dataset": "labs"},
    {"columns": ("ill", "age", "chol")},
    {"kinds": ("regression",)},
    {"sites": "abc"},
    {"detailed": True},
    {"by_site": True},
    {"by_site": True, "masks": False},
    {"max_rate": 9},
    {"jobs": 2},
    {"jobs": 3},
    {"rounds": 60},
    {"slots": 2},
    {"epsilon": 3},
    {"last_day": 9},
]
DEVIATIONS = [
    {"hub": "second"},
    {"namespace": "other"},
    {"terms": None},
    {"dataset": "labs"},
    {"column": "chol"},
    {"sites": "abc"},
    {"sites": "abce"},
    {"detailed": True},
    {"masks": False},
    {"key_of_b": 1},
    {"code": 1},
    {"rate": 3},
    {"rate": 7},
    {"rounds": 60},
    {"slots": 2},
    {"epsilon": None},
    *({"people": people} for people in (5, 5, 50, 55, 97)),
]


class History:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.world = World()
        self.model = Consent(self.world.datasets)
        self.terms = replace(Terms(), **self.random.choice(AMENDMENTS))
        self.habit = self.random.choice([{}, self.random.choice(DEVIATIONS)])
        self.log = []
        self.permitted = set()
        self.started = set()
        """Jobs that have touched the data."""
        self.answered = set()
        self.forgotten = set()
        """Jobs that were answered before the site lost its counts."""
        self.risks_accepted = set()
        self.refused = set()
        self.recent_refusals = defaultdict(int)
        self.has_withdrawn = False

    def play(self):
        weights = {
            self.submit: 10,
            self.approve: 9,
            self.review: 5,
            self.alter: 2,
            self.amend: 1,
            self.manage: 2,
            self.withdraw: 0.7,
            self.decline: 0.5,
            self.try_out: 0.5,
            self.next_day: 1,
            self.restart: 1,
            self.toggle_hub: 0.7,
            self.lose_counts: 0.3,
        }
        for action in [self.submit, *self.random.choices([*weights], [*weights.values()], k=STEPS)]:
            job = self.random.choice(list(self.world.jobs.values()) or [Job()])
            record = self.world.record(job)
            if record is None and action not in {self.submit, self.toggle_hub}:
                continue
            self.log.append(f"{action.__name__} {job.hub} {job.uid}")
            try:
                action(job, record)
            except ValueError as error:  # the steward is told that this is not possible now
                self.log.append(f"  {error}")
                continue
            self.run_agent()
        return Counter(answered=len(self.answered | self.forgotten), refused=len(self.refused))

    # -- the hubs ----------------------------------------------------------------------------------

    def submit(self, *_):
        terms = self.terms
        job = Job(len(self.log), terms=terms, dataset=terms.dataset, sites=terms.sites)
        if terms.epsilon or self.random.random() < 0.3:
            job = replace(job, kind="code", epsilon=terms.epsilon and 2)
        if len(self.world.jobs) >= MAX_OFFERS:
            del self.world.jobs[next(iter(self.world.jobs))]
        self.offer(job, self.habit | self.random.choice([{}, self.random.choice(DEVIATIONS)]))

    def alter(self, job, _):
        """Lie: change a job under its old ID."""
        del self.world.jobs[id_of(job)]
        self.offer(job, self.random.choice([*DEVIATIONS, {"terms": self.terms}]))

    def offer(self, job, changes):
        unused = {"column", "people"} if job.kind == "code" else {"code", "rate", "slots"}
        job = replace(job, **{name: changes[name] for name in changes.keys() - unused})
        if not job.masks:
            job = replace(job, key_of_b=0)
        self.world.jobs[id_of(job)] = job
        self.log.append(f"  {job}")

    def amend(self, *_):
        self.terms = replace(Terms(), **self.random.choice(AMENDMENTS))

    # -- the site ----------------------------------------------------------------------------------

    def approve(self, job, record):
        steward = self.world.steward
        is_for_study = steward.approves_study(record)
        ask_each = is_for_study and job.terms is not None and self.random.random() < 0.15
        force = bool(record.risk) and self.random.random() < 0.5
        steward.approve(record.id, record.version, "Steward", ask_each=ask_each, force=force)
        self.model.approved_jobs.add(job)
        self.model.declined_jobs.discard((job.study, job.uid))
        if force:
            self.risks_accepted.add(job)
        if is_for_study:
            self.model.approve_study(job, ask_each=ask_each)
            self.recent_refusals[job.study] = 0

    def review(self, job, record):
        self.world.steward.review(record.id, record.version, "Reviewer")
        self.model.study(job).reviewed.add(job.program)

    def manage(self, job, record):
        action = self.random.choice(["paused", "resumed", "resumed", "refreshed"])
        self.world.steward.manage(record.study_id, action, "Steward")
        if action != "refreshed":
            self.model.study(job).paused = action == "paused"
        if action == "resumed":
            self.recent_refusals[job.study] = 0

    def withdraw(self, job, record):
        self.world.steward.decline(record.study_id, "Steward")
        self.model.withdraw(job)
        self.has_withdrawn = True
        if job.terms is None:
            self.model.declined_jobs.add((job.study, job.uid))

    def decline(self, job, record):
        if job.terms is not None:
            self.world.steward.decline(record.id, "Steward")
            self.model.declined_jobs.add((job.study, job.uid))

    def try_out(self, _, record):
        self.world.steward.request_trial(record.id)

    def next_day(self, *_):
        self.world.now += DAY
        self.model.day += 1

    def restart(self, *_):
        self.world.restart()

    def lose_counts(self, *_):
        """Start without the agent's state. A new approval then grants a new allowance."""
        self.world.state = SiteRecord(site="a", records_lost_at=self.world.tick())
        self.world.restart()
        self.model.lose_records()
        self.started.clear()
        self.forgotten |= self.answered
        self.answered.clear()

    def toggle_hub(self, job, _):
        """Remove a hub from the policy, and add it again."""
        datasets = self.world.datasets[job.hub]
        self.model.remove_hub(job.hub)
        self.run_agent()
        self.world.datasets[job.hub] = datasets

    # -- the checks --------------------------------------------------------------------------------

    def run_agent(self):
        self.permitted.update(filter(self.model.permits, self.world.jobs.values()))
        for _ in range(100):
            has_changed = self.world.step()
            self.check_safety()
            if not has_changed:
                self.check_progress()
                return
            if self.random.random() < 0.03:
                self.world.restart()
        raise AssertionError("the agent does not come to rest")

    def check_safety(self):
        world = self.world
        plan = world.plan
        assert plan.workers.keys() <= world.jobs.keys()
        preparing = {request.job.id for request in plan.data_requests}
        for name, job in world.jobs.items():
            runs_code = job.kind == "code" and name in plan.trials
            if name in plan.workers or name in preparing or runs_code:
                assert self.model.permits(job), f"no consent to {job}"
                is_affordable = job in self.started or self.model.affords(job, self.started)
                assert is_affordable, f"no allowance for {job}"
                self.started.add(job)
            if name in plan.workers and job not in self.answered:
                self.check_people(job)
                self.answered.add(job)
            if name in plan.workers:
                assert plan.workers[name].job.data.frozen in world.copies
            with suppress(KeyError):  # its hub was removed
                if world.told(job) == ("refused", CAUSE) and job not in self.refused:
                    assert job in self.started, "a cause has left without consent"
                    self.refused.add(job)
                    self.recent_refusals[job.study] += 1
                    assert self.recent_refusals[job.study] <= 5

    def check_people(self, job):
        assert job.people >= 20
        earlier = {other.people for other in self.answered if other.dataset == job.dataset}
        is_near = job.people not in earlier and any(abs(job.people - n) < 10 for n in earlier)
        accepted = {other.people for other in self.risks_accepted}
        assert not is_near or job.people in accepted, f"nobody was asked about {job}"

    def check_progress(self):
        """An ordinary job within its terms has to run without a question."""
        has_subsets = any(job.people != 100 for job in self.permitted)
        for job in filter(self.model.permits, self.world.jobs.values()):
            record = self.world.record(job)
            study = self.model.study(job)
            is_ordinary = job.terms == study.approved.terms and not study.ask_each
            # The model follows only the key of b.
            may_lack_keys = self.has_withdrawn or job.sites != study.approved.sites
            may_lack_keys |= not study.approved.masks
            has_question = record.warnings or (may_lack_keys and record.new_partners)
            if is_ordinary and not has_question and not has_subsets:
                may_wait = not self.model.affords(job, self.permitted)
                assert self.world.runs(job) or may_wait, f"{record.why}: {job}"


def play(seed):
    history = History(seed)
    try:
        return history.play()
    except AssertionError as error:
        error.add_note("\n".join([f"seed {seed}", *history.log]))
        raise


if __name__ == "__main__":
    first, *rest = map(int, sys.argv[1:])
    seeds = range(first, rest[0] if rest else first + 1)
    totals = sum(map(play, seeds), Counter())
    print(f"{len(seeds)} histories agree with the model; jobs: {dict(totals)}")
