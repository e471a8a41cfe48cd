"""The real agent, steward, store and audit log, with hubs and data that exist only in memory."""

import hashlib
import shutil
import sqlite3
import tempfile
import weakref
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache, lru_cache
from itertools import count
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fedcore.protocol.auth.keys import public_text
from fedcore.spec import StudySpec
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.federation.offers import Offer, StudyRequest
from fedcore_studies.federation.site.agent.lifecycle import job_id
from fedcore_studies.federation.site.agent.observation import (
    DataPrepared,
    SiteObservation,
    TrialEnded,
)
from fedcore_studies.federation.site.durable_agent import DurableAgent
from fedcore_studies.federation.site.frozen_data import FrozenCopy, PeopleSet
from fedcore_studies.federation.site.gate.audit import read_audit
from fedcore_studies.federation.site.inspection import inspect_offer
from fedcore_studies.federation.site.pauses import StorageFaults
from fedcore_studies.federation.site.policy import HubAddress, SitePolicy
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from fedcore_studies.federation.site.records import JobData, TrialOutcome
from fedcore_studies.federation.site.steward import Steward
from fedcore_studies.federation.site.store.database import SiteDatabase
from fedcore_studies.federation.site.store.format_1 import upgrade_records
from fedcore_studies.federation.site.store.site_store import SiteStore

DAY = 86_400
START = datetime(2030, 1, 1, 12, tzinfo=UTC).timestamp()
CAUSE = "the job would use too few people"
_IN_MEMORY = Path("/dev/shm")
"""Where there is such a folder, it saves waiting for the disk."""
_INSPECTIONS = {}
_VERSIONS = count()


@cache
def key(name):
    return public_text(Ed25519PrivateKey.from_private_bytes(hashlib.sha256(name.encode()).digest()))


@cache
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


@lru_cache(1000)
def request_of(job):
    """Return the request of a job's study."""
    keys = {site: key(site) for site in job.terms.sites} | {"b": key(f"b{job.key_of_b}")}
    return StudyRequest.of(study_of(job.terms), "a", keys, uid="study", namespace=job.namespace)


@lru_cache(1000)
def id_of(job):
    return job_id(key(job.hub), offer_of(job))


class FailingDatabase(SiteDatabase):
    """Its writes fail ``before`` or ``after`` their commit, as `fault` says."""

    fault = None

    def __init__(self, path):
        super().__init__(path, upgrade_records)

    @contextmanager
    def transaction(self, *, writes=False):
        with super().transaction(writes=writes) as connection:
            yield connection
            has_written = connection.total_changes > 0
            if has_written and self.fault == "before":
                raise sqlite3.OperationalError("database or disk is full")
        with self.translating_errors():
            if has_written and self.fault == "after":
                raise sqlite3.OperationalError("disk I/O error")


class World:
    """The site a, by default in a temporary folder."""

    def __init__(self, folder=None, **policy):
        if folder is None:
            folder = Path(tempfile.mkdtemp(dir=_IN_MEMORY if _IN_MEMORY.is_dir() else None))
            weakref.finalize(self, shutil.rmtree, folder)
        self.folder = folder
        self.log = folder / "logs/audit.jsonl"
        for name in "private", "logs":
            (folder / name).mkdir(exist_ok=True)
        self.now = START
        self.settings = policy
        self.datasets = {"first": ("stays", "labs"), "second": ("labs",)}
        self.jobs = {}
        self.requested = None
        """The job whose study has a request of its own."""
        self.lies = {}
        """Changes to all offers."""
        self.notices = []
        self.copies = []
        self.identified = set()
        self.steward = Steward(folder, self.tick)
        self.database = FailingDatabase(self.steward.store.database.path)
        self.steward.store.database = FailingDatabase(self.database.path)
        self.restart()

    def tick(self):
        self.now += 1
        return self.now

    @property
    def state(self):
        return self.agent.state

    @property
    def audit(self):
        return list(read_audit(self.log))

    def fail(self, fault):
        """Let writes fail ``before`` or ``after`` their commit, or in the ``log``, or none."""
        self.database.fault = fault
        self.steward.store.database.fault = fault if fault == "before" else None
        away = self.folder / "unmounted"
        if away.exists():
            away.rename(self.log.parent)
        if fault == "log":
            self.log.parent.rename(away)

    def record(self, job):
        name = id_of(job)
        return next((record for record in self.state.jobs if record.id == name), None)

    def runs(self, job):
        return id_of(job) in self.running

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
        store = SiteStore(self.folder)
        store.database = self.database
        without_backoff = StorageFaults(count(step=60).__next__)
        self.agent = DurableAgent(store, "a", self.log, without_backoff)
        self.running = set()
        self.events = []
        self.plan = None

    def settle(self):
        for _ in range(500):
            if not self.step():
                return
        raise AssertionError("the agent does not come to rest")

    def step(self):
        """Make one pass and carry out its plan. Return whether anything has changed."""
        agent = self.agent
        before = agent.state
        agent.read_decisions()
        self.plan = plan = agent.decide(self.observe(), self.tick())
        self.notices += plan.notices
        starting = {name for name, workers in plan.workers.items() if workers.may_start}
        self.running = starting | (self.running & plan.workers.keys())

        self.events = []
        if agent.storage_problem is None:
            self.copies = [copy for copy in self.copies if copy in plan.copies]
            self.events += map(self._try, plan.trials.values())
            self.events += map(self._prepare, plan.data_requests[:1])
            for name, check in plan.table_checks.items():
                self.events.append(
                    TrialEnded(name, TrialOutcome(state="passed", subject=check.subject))
                )
        return bool(self.events) or agent.state != before

    def observe(self):
        offers = {key(hub): [] for hub in self.datasets}
        for job in self.jobs.values():
            offer = offer_of(job).model_copy(update=self.lies) if self.lies else offer_of(job)
            offers.get(key(job.hub), []).append(offer)
        if self.requested is not None:
            offers.get(key(self.requested.hub), []).append(request_of(self.requested))
        inspections = [_inspect(offer) for listed in offers.values() for offer in listed]
        return SiteObservation(
            public_keys=dict.fromkeys(offers, key("a")),
            policy=_policy(tuple(self.datasets.items()), **self.settings),
            inspections={inspection.key: inspection for inspection in inspections},
            events=self.events,
            offers=offers,
            archives={f"{code:064}": {"train.py": ""} for code in range(2)},
            running=self.running,
        )

    def _prepare(self, request):
        frozen = request.frozen
        if frozen not in self.copies:
            place = {"path": Path("copy"), "folder": Path("copy")}
            frozen = FrozenCopy(
                version=str(next(_VERSIONS)),
                codebook=request.job.offer.study.codebook,
                at=0,
                **place,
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
        data = JobData(subject=request.subject, after=request.after, frozen=frozen, people=people)
        return DataPrepared(request.job.id, request, data)

    def _try(self, trial):
        outcome = TrialOutcome(state="passed", subject=trial.subject)
        if self.jobs[trial.job.id].people < 20:
            outcome = TrialOutcome(state="failed", subject=trial.subject, cause=CAUSE)
        return TrialEnded(trial.job.id, outcome)


def _inspect(offer):
    if offer.spec_sha256 not in _INSPECTIONS:
        _INSPECTIONS[offer.spec_sha256] = inspect_offer(offer)
    return _INSPECTIONS[offer.spec_sha256]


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
