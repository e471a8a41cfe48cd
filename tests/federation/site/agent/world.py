"""The real agent and steward, with hubs, data and a disk that exist only in memory."""

import hashlib
from collections import defaultdict
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache, lru_cache
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fedcore.federation.offers import Offer
from fedcore.federation.site.agent import reconcile
from fedcore.federation.site.agent.lifecycle import job_id
from fedcore.federation.site.agent.observation import DataPrepared, SiteObservation, TrialEnded
from fedcore.federation.site.frozen_data import FrozenCopy, PeopleSet
from fedcore.federation.site.policy import HubAddress, SitePolicy
from fedcore.federation.site.policy_datasets import SiteDataset
from fedcore.federation.site.records import Decisions, JobData, SiteRecord, TrialOutcome
from fedcore.federation.site.steward import Steward
from fedcore.protocol.auth.keys import public_text
from fedcore.spec import StudySpec
from fedcore.spec.analyses import BUILT_IN_ANALYSES

DAY = 86_400
START = datetime(2030, 1, 1, tzinfo=UTC).timestamp()
CAUSE = "the job would use too few people"


@cache
def key(name):
    return public_text(Ed25519PrivateKey.from_private_bytes(hashlib.sha256(name.encode()).digest()))


def study_of(terms):
    columns = ("ill", "age", "chol") if terms is None else terms.columns
    codebook = {"variables": {name: {} for name in columns}}
    if terms is None:
        return StudySpec(codebook=codebook)
    fields = {
        "name": terms.name,
        "dataset": terms.dataset,
        "sites": tuple(terms.sites),
        "kinds": terms.kinds,
        "arguments": {"--rate": [f"0..{terms.max_rate}"]},
        "disclosure": "detailed" if terms.detailed else "aggregate",
        "secureAggregation": terms.masks,
        "resultsBySite": terms.by_site,
        "workersPerSite": terms.slots,
        "jobs": terms.jobs,
        "rounds": terms.rounds,
        "privacy": terms.epsilon and {"epsilon": terms.epsilon},
        "until": f"2030-01-{terms.last_day + 1:02}",
    }
    return StudySpec.model_validate({"terms": fields, "codebook": codebook})


@lru_cache(1000)
def offer_of(job):
    workers = len(job.sites) + job.slots - 1
    slots = {site: [index] for index, site in enumerate(job.sites)}
    slots["a"] += range(len(job.sites), workers)
    keys = {site: key(site) for site in job.sites} | {"b": key(f"b{job.key_of_b}")}
    partners = [{"name": site, "indexes": slots[site], "publicKey": keys[site]} for site in slots]
    cohort = {"workers": workers, "sites": partners, "smallest": 3, "minEpochs": 1}
    plan = {"epsilon": job.epsilon, "delta": 1e-5, "clip": 1, "rounds": job.rounds, "epochs": 1}
    if job.kind == "code":
        task = {
            "entrypoint": "train.py",
            "project": {"sha256": f"{job.code:064}"},
            "parameters": {"args": f"--rate {job.rate} --quiet"},
        }
    else:
        parameters = {"formula": f"ill ~ {job.column}", "subset": f"{job.column} < {job.people}"}
        parameters["codebook"] = study_of(job.terms).codebook.model_dump_json()
        task = {
            "entrypoint": BUILT_IN_ANALYSES["regression"].task,
            "analysis_protocol": BUILT_IN_ANALYSES["regression"].protocol,
            "parameters": {"model": "logistic", **parameters},
        }
    return Offer(
        uid=str(job.uid),
        name=f"job-{job.uid}",
        namespace=job.namespace,
        path="/job",
        coordinator_key=key("coordinator"),
        phase="Running",
        study=study_of(job.terms),
        dataset=job.dataset,
        indexes=slots["a"],
        sites=tuple(job.sites),
        replicas=workers,
        disclosure="detailed" if job.detailed else None,
        rounds=job.rounds,
        epochs=1,
        algorithm="fedavg",
        masked=job.masks,
        cohort=cohort if job.masks else None,
        privacy=plan if job.epsilon else None,
        **task,
    )


def id_of(job):
    return job_id(key(job.hub), offer_of(job))


class World:
    """The site a. It is also its steward's store."""

    def __init__(self, **policy):
        self.now = START
        self.settings = policy
        self.datasets = {"first": ("stays", "labs"), "second": ("labs",)}
        self.jobs = {}
        self.lies = {}
        """Changes to all offers."""
        self.state = SiteRecord(site="a")
        self.decisions = defaultdict(Decisions)
        self.steward = Steward(Path("site"), self.tick)
        self.steward.store = self
        self.events = []
        self.notices = []
        self.audit = []
        self.copies = []
        self.identified = set()
        self.storage_problem = None
        self.plan = None

    def tick(self):
        self.now += 1
        return self.now

    def read_site(self):
        return self.state

    def read_decisions(self):
        return dict(self.decisions)

    @contextmanager
    def deciding(self):
        yield self.decisions

    def record(self, job):
        name = id_of(job)
        return next((record for record in self.state.jobs if record.id == name), None)

    def runs(self, job):
        return id_of(job) in self.plan.workers

    def told(self, job):
        report = self.plan.reports[key(job.hub)]
        return report.states[str(job.uid)], report.refused.get(str(job.uid), "")

    def offer(self, *jobs):
        self.jobs |= {id_of(job): job for job in jobs}
        self.settle()

    def approve(self, job, **choices):
        record = self.record(job)
        self.steward.approve(record.id, record.version, "Steward", **choices)
        self.settle()

    def review(self, job, by="Reviewer"):
        record = self.record(job)
        self.steward.review(record.id, record.version, by)
        self.settle()

    def restart(self):
        self.state = SiteRecord.model_validate_json(self.state.model_dump_json(), strict=False)
        self.events = []
        self.plan = None

    def settle(self):
        for _ in range(500):
            if not self.step():
                return
        raise AssertionError("the agent does not come to rest")

    def step(self):
        """Make one pass and carry out its plan. Return whether anything has changed."""
        before = self.state
        self.plan = plan = reconcile.reconcile(before, self.observe(), self.tick())
        self.state = plan.state
        self.audit += plan.state.unlogged
        plan.state.unlogged = []
        self.notices += plan.notices
        self.copies = [copy for copy in self.copies if copy in plan.copies]
        self.events = [self._try(trial) for trial in plan.trials.values()]
        self.events += map(self._prepare, plan.data_requests[:1])
        return bool(self.events) or self.state != before

    def observe(self):
        offers = {key(hub): [] for hub in self.datasets}
        for job in self.jobs.values():
            offers.get(key(job.hub), []).append(offer_of(job).model_copy(update=self.lies))
        return SiteObservation(
            public_keys=dict.fromkeys(offers, key("a")),
            policy=_policy(tuple(self.datasets.items()), **self.settings),
            decisions=self.read_decisions(),
            events=self.events,
            offers=offers,
            archives={f"{code:064}": {"train.py": ""} for code in range(2)},
            running=set(self.plan.workers if self.plan else ()),
            storage_problem=self.storage_problem,
        )

    def _prepare(self, request):
        frozen = request.frozen
        if frozen not in self.copies:
            place = {"path": Path("copy"), "folder": Path("copy")}
            frozen = FrozenCopy(
                version=str(self.now), codebook=request.job.offer.study.codebook, at=0, **place
            )
            self.copies.append(frozen)
        job = self.jobs[request.job.id]
        near = {
            f"{dataset} {people}": abs(people - job.people)
            for dataset, people in self.identified
            if dataset == job.dataset and 0 < abs(people - job.people) < 10
        }
        self.identified.add((job.dataset, job.people))
        people = PeopleSet(id=f"{job.dataset} {job.people}", near=near)
        data = JobData(subject=request.subject, at=request.at, frozen=frozen, people=people)
        return DataPrepared(request.job.id, request, data)

    def _try(self, trial):
        outcome = TrialOutcome(state="passed", subject=trial.subject)
        if self.jobs[trial.job.id].people < 20:
            outcome = TrialOutcome(state="failed", subject=trial.subject, cause=CAUSE)
        return TrialEnded(trial.job.id, outcome)


@cache
def _policy(hubs, **settings):
    return SitePolicy(
        hubs=tuple(
            HubAddress(url=f"https://{hub}.example.org", key=key(hub), datasets=datasets)
            for hub, datasets in hubs
        ),
        datasets={
            name: SiteDataset(path=Path(name), allow="detailed") for name in ("stays", "labs")
        },
        code_reviewers=("Reviewer", "Steward"),
        **settings,
    )
