"""Play random histories of consent against the agent, and compare each pass with the model.

``python -m tests.studies.federation.site.agent.histories SEED`` replays one, and ``START STOP`` a
range.
"""

import random
import sys
from collections import Counter, defaultdict
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace

from tests.studies.federation.site.agent.model import Consent, Job, Terms
from tests.studies.federation.site.agent.world import CAUSE, DAY, World, id_of, offer_of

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
        self.past_jobs = []
        self.fault = None
        self.backup = (b"", Consent({}), set(), set())
        """The store, the model, `started` and `answered` at that time. At first, it is empty."""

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
            self.next_day: 1.5,
            self.restart: 1,
            self.toggle_hub: 0.7,
            self.request_study: 1.5,
            self.repeat: 1,
            self.set_clock_back: 1,
            self.break_disk: 1.5,
            self.back_up: 1,
            self.restore: 0.4,
        }
        for action in [self.submit, *self.random.choices([*weights], [*weights.values()], k=STEPS)]:
            if self.fault and self.random.random() < 0.3:
                self.repair_disk()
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
        self.repair_disk()
        self.check_counts()
        return Counter(answered=len(self.answered | self.forgotten), refused=len(self.refused))

    # -- the hubs ----------------------------------------------------------------------------------

    def submit(self, *_):
        terms = self.terms
        job = Job(len(self.log), terms=terms, dataset=terms.dataset, sites=terms.sites)
        if terms.epsilon or self.random.random() < 0.3:
            job = replace(job, kind="code", epsilon=terms.epsilon and 2)
        self.make_room()
        self.offer(job, self.habit | self.random.choice([{}, self.random.choice(DEVIATIONS)]))

    def make_room(self):
        jobs = self.world.jobs
        if len(jobs) >= MAX_OFFERS:
            self.past_jobs.append(jobs.pop(next(iter(jobs))))

    def repeat(self, job, _):
        """Offer a job again that the site may have archived."""
        self.make_room()
        self.offer(self.random.choice([job, *self.past_jobs]), {})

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

    def request_study(self, *_):
        """Ask for the study itself, which the steward then approves."""
        terms = self.terms
        stand_in = Job(terms=terms, sites=terms.sites, masks=terms.masks)
        self.repair_disk()
        self.world.requested = stand_in
        self.run_agent()
        [record] = self.world.state.requests
        self.world.steward.approve(record.id, record.version, "Steward")
        self.model.approve_study(stand_in, ask_each=False)
        self.recent_refusals[stand_in.study] = 0

    def approve(self, job, record):
        steward = self.world.steward
        if record.offer != offer_of(job):
            raise ValueError("the site has yet to store this offer")
        is_for_study = record.decides_study
        ask_each = is_for_study and job.terms is not None and self.random.random() < 0.15
        force = bool(record.verdict.risk) and self.random.random() < 0.5
        steward.approve(record.id, record.version, "Steward", ask_each=ask_each, force=force)
        self.model.approved_jobs.add(job)
        self.model.declined_jobs.discard((job.study, job.uid))
        if force:
            self.risks_accepted.add(job)
        if is_for_study:
            self.model.approve_study(job, ask_each=ask_each)
            self.recent_refusals[job.study] = 0

    def review(self, job, record):
        if record.offer != offer_of(job):
            raise ValueError("the site has yet to store this offer")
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

    # -- the machine -------------------------------------------------------------------------------

    def next_day(self, *_):
        self.world.now += DAY
        self.model.next_day()

    def set_clock_back(self, *_):
        self.repair_disk()  # a site that cannot write cannot remember an expiry
        days = self.random.choice([0, 1, 4])
        # A long step back corrects a clock that has run ahead.
        if days > 1:
            for _ in range(days):
                self.next_day()
            self.run_agent()
        self.world.now -= days * DAY + 1000
        self.model.day -= days

    def break_disk(self, *_):
        self.fault = self.random.choice(["before", "before", "after", "log"])
        self.log.append(f"  {self.fault}")
        self.world.fail(self.fault)

    def repair_disk(self):
        if self.fault is not None:
            self.log.append("repair_disk")
            self.fault = None
            self.world.fail(None)
            self.run_agent()

    def restart(self, *_):
        self.world.restart()

    def back_up(self, *_):
        self.repair_disk()
        content = self.world.database.path.read_bytes()
        self.backup = (content, deepcopy(self.model), set(self.started), set(self.answered))

    def restore(self, *_):
        """Put an earlier store back. A new approval then grants what was left at that time."""
        self.repair_disk()
        content, model, started, answered = self.backup
        file = self.world.database.path
        if file.read_bytes() == content:
            return
        file.write_bytes(content)
        if self.random.random() < 0.5:
            self.world.restart()
        self.model = replace(deepcopy(model), datasets=self.world.datasets, day=self.model.day)
        self.model.lose_records()
        self.forgotten |= self.answered
        self.started = set(started)
        self.answered = set(answered)

    def toggle_hub(self, job, _):
        """Remove a hub from the policy, and add it again."""
        self.repair_disk()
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
                if self.fault is None:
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
            reads_data = (name in preparing or runs_code) and not world.agent.storage_problem
            if world.runs(job) or reads_data:
                assert self.model.permits(job), f"no consent to {job}"
                is_affordable = job in self.started or self.model.affords(job, self.started)
                assert is_affordable, f"no allowance for {job}"
                if job not in self.started:
                    self.check_charge(job)
                self.started.add(job)
            if world.runs(job) and job not in self.answered:
                self.check_people(job)
                self.answered.add(job)
            if world.runs(job):
                assert plan.workers[name].job.data.frozen in world.copies
            with suppress(KeyError):  # its hub was removed
                if world.told(job) == ("refused", CAUSE) and job not in self.refused:
                    assert job in self.started, "a cause has left without consent"
                    self.refused.add(job)
                    self.recent_refusals[job.study] += 1
                    assert self.recent_refusals[job.study] <= 5

    def check_charge(self, job):
        stored = self.world.steward.store.find_jobs([id_of(job)])
        is_charged = any(offer_of(job).spec_sha256 in record.charges for record in stored)
        assert is_charged, f"no stored charge for {job}"

    def check_counts(self):
        site = self.world.steward.site()
        charges = Counter(job.study_id for job in site.jobs for _ in job.charges)
        totals = Counter({study.id: study.charges for study in site.studies.values()})
        assert charges == totals, "no stored charge for some of a total"
        assert totals.total() >= len(self.started), "no stored charge for some jobs"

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
            has_question = record.verdict.warnings or (
                may_lack_keys and record.verdict.new_partners
            )
            if is_ordinary and not has_question and not has_subsets:
                may_wait = not self.model.affords(job, self.permitted)
                assert self.world.runs(job) or may_wait, f"{record.why}: {job}"


def play(seed):
    history = History(seed)
    try:
        return history.play()
    except Exception as error:
        error.add_note("\n".join([f"seed {seed}", *history.log]))
        raise


if __name__ == "__main__":
    first, *rest = map(int, sys.argv[1:])
    seeds = range(first, rest[0] if rest else first + 1)
    totals = sum(map(play, seeds), Counter())
    print(f"{len(seeds)} histories agree with the model; jobs: {dict(totals)}")
