"""What consent means. This is the reference for the site's agent, and shares no code with it."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Terms:
    name: str = "heart"
    dataset: str = "stays"
    columns: tuple = ("ill", "age")
    kinds: tuple = ("regression", "code")
    sites: str = "abcd"
    detailed: bool = False
    by_site: bool = False
    masks: bool = True
    max_rate: int = 5
    jobs: int = 8
    rounds: int = 50
    slots: int = 1
    epsilon: int | None = None
    last_day: int = 2


@dataclass(frozen=True)
class Job:
    """What a hub asks of the site a. Without terms, it is a study of its own."""

    uid: int = 0
    hub: str = "first"
    namespace: str = ""
    terms: Terms | None = Terms()
    dataset: str = "stays"
    kind: str = "regression"
    column: str = "age"
    sites: str = "abcd"
    detailed: bool = False
    masks: bool = True
    key_of_b: int = 0
    code: int = 0
    rate: int = 1
    rounds: int = 50
    slots: int = 1
    epsilon: int | None = None
    people: int = 100
    """It uses the first so many people. The site's thresholds refuse fewer than 20."""

    @property
    def study(self):
        return self.hub, self.namespace, self.terms.name if self.terms else self.uid

    @property
    def program(self):
        """What a review covers."""
        return self.code, self.terms.max_rate if self.terms else self.rate

    def fits(self, terms, day):
        is_code = self.kind == "code"
        has_partners = self.sites == terms.sites or (
            terms.by_site and set(self.sites) <= set(terms.sites)
        )
        # Only the site a ever has further slots, which give it more weight than its partners.
        has_equal_slots = self.slots == terms.slots == 1
        return (
            self.dataset == terms.dataset
            and self.kind in terms.kinds
            and (self.rate <= terms.max_rate if is_code else self.column in terms.columns)
            and has_partners
            and self.detailed <= terms.detailed
            and self.masks >= terms.masks
            and self.rounds <= terms.rounds
            and self.slots <= terms.slots
            and (has_equal_slots or terms.by_site or not is_code)
            and (terms.epsilon is None or self.epsilon is not None)
            and day <= terms.last_day
        )


@dataclass
class Study:
    approved: Job | None = None
    """The job whose request the steward has approved."""
    ask_each: bool = False
    paused: bool = False
    has_expired: bool = False
    """Whether the clock has ever been past the last day of the approved terms."""
    reviewed: set = field(default_factory=set)
    keys: set = field(default_factory=set)


@dataclass
class Consent:
    datasets: dict
    """What each hub in the policy may ask about."""
    day: int = 0
    studies: dict = field(default_factory=dict)
    approved_jobs: set = field(default_factory=set)
    declined_jobs: set = field(default_factory=set)
    key_of_b: dict = field(default_factory=dict)

    def study(self, job):
        return self.studies.setdefault(job.study, Study())

    def approve_study(self, job, *, ask_each):
        study = self.study(job)
        study.approved = job
        study.ask_each = ask_each
        study.has_expired = False
        if job.masks:
            self.key_of_b[job.hub, job.namespace] = job.key_of_b
            study.keys.add(job.key_of_b)

    def next_day(self):
        self.day += 1
        for study in self.studies.values():
            if study.approved and study.approved.terms and self.day > study.approved.terms.last_day:
                study.has_expired = True

    def withdraw(self, job):
        study = self.study(job)
        if study.approved and self.key_of_b.get((job.hub, job.namespace)) in study.keys:
            del self.key_of_b[job.hub, job.namespace]
        self.studies[job.study] = Study(keys=study.keys)

    def remove_hub(self, hub):
        del self.datasets[hub]
        self.void_approvals(hub)

    def lose_records(self):
        for hub in self.datasets:
            self.void_approvals(hub)

    def void_approvals(self, hub):
        self.key_of_b = {scope: key for scope, key in self.key_of_b.items() if scope[0] != hub}
        self.approved_jobs = {job for job in self.approved_jobs if job.hub != hub}
        for name, study in self.studies.items():
            if name[0] == hub:
                self.studies[name] = Study(paused=study.paused)

    def permits(self, job):
        study = self.study(job)
        if study.approved is None or study.paused or (job.study, job.uid) in self.declined_jobs:
            return False
        return (
            job.dataset in self.datasets.get(job.hub, ())
            and not study.has_expired
            and (job.fits(study.approved.terms, self.day) if job.terms else job == study.approved)
            and (job.kind != "code" or job.program in study.reviewed)
            and (not job.masks or self.key_of_b.get((job.hub, job.namespace)) == job.key_of_b)
            and (not study.ask_each or job in self.approved_jobs)
        )

    def affords(self, job, earlier):
        """Return whether the study's allowance covers a job after these others."""
        terms = self.study(job).approved.terms
        if terms is None:
            return True
        jobs = {other for other in earlier if other.study == job.study} | {job}
        epsilon = sum(other.epsilon or 0 for other in jobs)
        return len(jobs) <= terms.jobs and epsilon <= (terms.epsilon or epsilon)
