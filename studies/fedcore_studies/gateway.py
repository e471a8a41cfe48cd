"""``python -m fedcore_operator hub``: offer jobs and studies to sites, and record their reports.

It runs beside HAProxy in the gateway's pod, and never reads Secrets: the operator publishes the
coordinators' public keys in the status of the jobs. It also makes HAProxy reload renewed
certificates.

Namespaces are tenants. One reaches a site only through its own FederatedSite, gets an equal share
of that site's offers, and learns only about its own jobs and studies.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from aiohttp import web
from pydantic import ValidationError

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.process.log import log_event
from fedcore._util.process.options import InvalidOptionsError
from fedcore.http_server.limits import HttpLimits, raise_file_limit
from fedcore.http_server.server import HttpServer
from fedcore.protocol.auth.keys import Challenger
from fedcore.protocol.auth.tokens import read_key
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import HUB_PATH, RPC_PATH, FaultCode
from fedcore.protocol.reasons import Phase
from fedcore.spec import KIND
from fedcore.spec.federated_site import (
    MAX_NOTES,
    SITE_KIND,
    RefusedJob,
    SiteNote,
    SiteSpec,
    SiteStatus,
    StudyAnswer,
    admitted,
)
from fedcore.spec.federated_study import STUDY_KIND, StoredStudy, parse_study
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.api.job import Job, last_accepted, parse_job, parse_site, with_sites
from fedcore_operator.api.settings import HubSettings
from fedcore_operator.clients.kubernetes_api import connect
from fedcore_operator.errors import NoClusterError
from fedcore_operator.runtime.cache import JobKey, object_key
from fedcore_operator.runtime.logging import configure_logging
from fedcore_operator.runtime.site_status_writer import SiteStatusWriter
from fedcore_studies.federation.offering import (
    MAX_LIST_BYTES,
    LongPolls,
    OfferQuota,
    make_offer,
    make_study_request,
)
from fedcore_studies.federation.offers import (
    DELIVERING,
    MAX_JOBS,
    MAX_OPEN_OFFERS,
    MAX_REASON_CHARS,
    MAX_RESULTS_BYTES,
    QUEUED,
    Offer,
    OfferedProject,
    SiteReport,
    StudyRequest,
    qualify_study,
)
from fedcore_studies.federation.site_endpoint import SiteCaller, SiteEndpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from fedcore.spec import Spec
    from fedcore_operator.clients.kubernetes_api import KubernetesApi

_EXIT_USAGE = 2
_EXIT_NOT_READY = 4
_RETRY_SECONDS = 2.0
_CHECK_SECONDS = 10.0
"""How often to look for renewed certificates."""
_MAX_CONNECTIONS = 2000
"""Half of HAProxy's, so that polls leave room for workers."""
_OVER_QUOTA = (
    "not offered yet: other offers fill this namespace's share at the site, which gets "
    f"{MAX_OPEN_OFFERS} offers and {MAX_RESULTS_BYTES // 2**20} MiB from all namespaces"
)
_FRESH = timedelta(seconds=15)
"""After this long without a report, a site may be talking to another replica."""
_ENDED_FOR = timedelta(days=30)
"""How long sites can learn how a job has ended."""
_T = TypeVar("_T")


def run_hub() -> int:
    """Run until stopped, and return the exit code: 2 invalid settings, 4 no cluster."""
    try:
        settings = HubSettings.read(os.environ)
        hub_key = read_key(Path(settings.hub_key_file))
    except (InvalidOptionsError, ValueError) as error:
        print(f"error: {error}", file=sys.stderr)
        return _EXIT_USAGE
    configure_logging(settings)
    raise_file_limit()
    # The first process of a container ignores it otherwise.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        asyncio.run(_run(settings, hub_key))
    except NoClusterError as error:
        print(f"error: {error}", file=sys.stderr)
        return _EXIT_NOT_READY
    except KeyboardInterrupt:
        log_event("hub_stopped")
    return 0


async def _run(settings: HubSettings, hub_key: str) -> None:
    kube = await connect(lambda *_: None)
    namespaces = settings.namespaces or (None,)
    gateway = GatewayServer(kube, Challenger(hub_key), namespaces, settings.hub_port)
    try:
        await gateway.http.start()
        log_event("hub_started", key=gateway.key, port=settings.hub_port)
        async with asyncio.TaskGroup() as group:
            for namespace in namespaces:
                group.create_task(gateway.jobs.follow(namespace))
                group.create_task(gateway.studies.follow(namespace))
                group.create_task(gateway.sites.follow(namespace))
            if settings.proxy_socket:
                files = [Path(file) for file in settings.proxy_files]
                group.create_task(_renew_certificates(settings.proxy_socket, files))
    finally:
        await gateway.http.close()
        await kube.close()


class Mirror(dict[JobKey, _T]):
    """The objects of a kind, parsed. Those for which ``parse`` returns None are left out."""

    def __init__(
        self,
        kube: KubernetesApi,
        kind: str,
        parse: Callable[[Mapping[str, Any]], _T | None],
        namespaces: Iterable[str | None],
        on_change: Callable[[], None],
    ) -> None:
        super().__init__()
        self._on_change = on_change
        self._kube = kube
        self._kind = kind
        self._parse = parse
        self.unlisted = set(namespaces)

    async def follow(self, namespace: str | None) -> None:
        """Keep the objects of one namespace, or of all, up to date.

        List them, watch them for some minutes, and start over.
        """
        while True:
            response = await self._kube.list_all(self._kind, namespace)
            if response.ok:
                self._replace(namespace, response.body.get("items") or ())
                version = response.body["metadata"]["resourceVersion"]
                async for event in self._kube.watch(self._kind, namespace, version):
                    self._store(event["type"], event["object"])
                    self._on_change()
            else:
                error = response.status.message[:256]
                log_event("objects_unreadable", at="warning", kind=self._kind, error=error)
            await asyncio.sleep(_RETRY_SECONDS)

    def _replace(self, namespace: str | None, objects: Iterable[Mapping[str, Any]]) -> None:
        """Replace the objects of one namespace, or of all, with those of a list."""
        listed = {object_key(raw): raw for raw in objects}
        for key in self.keys() - listed.keys():
            if namespace in {None, key.namespace}:
                del self[key]
        for raw in listed.values():
            self._store("MODIFIED", raw)
        self.unlisted.discard(namespace)
        self._on_change()

    def _store(self, change: str, raw: Mapping[str, Any]) -> None:
        parsed = None if change == "DELETED" else self._parse(raw)
        if parsed is None:
            self.pop(object_key(raw), None)
        else:
            self[object_key(raw)] = parsed


@dataclass(slots=True)
class _OpenJob:
    """A job with sites. Each change of its object replaces this record."""

    job: Job
    offer_errors: dict[str, str] = field(default_factory=dict)
    """Why it has no valid offer for a site. Finding that out in each poll would be costly."""


@dataclass(slots=True)
class _OpenStudy:
    """A FederatedStudy, kept like an `_OpenJob`."""

    study: StoredStudy
    offer_errors: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class _NamespaceOffers:
    """What one namespace has for a site."""

    offers: list[Offer | StudyRequest]
    skipped_jobs: list[RefusedJob]
    skipped_studies: list[StudyAnswer]

    @property
    def jobs(self) -> list[Offer]:
        return [offer for offer in self.offers if isinstance(offer, Offer)]

    @property
    def studies(self) -> list[StudyRequest]:
        return [offer for offer in self.offers if isinstance(offer, StudyRequest)]


class GatewayServer(SiteEndpoint):
    """Answers the polls of sites, on a port on loopback."""

    def __init__(
        self,
        kube: KubernetesApi,
        challenger: Challenger,
        namespaces: Iterable[str | None],
        port: int,
    ) -> None:
        self.key = challenger.public
        routes = [web.post(HUB_PATH + RPC_PATH, partial(self.serve, challenger))]
        limits = HttpLimits(max_connections=min(HttpLimits().connections, _MAX_CONNECTIONS))
        self.http = HttpServer("127.0.0.1", port, routes, limits=limits)
        self._polls = LongPolls()
        self.jobs = Mirror(kube, KIND, _open_job, namespaces, self._polls.notify)
        self.studies = Mirror(kube, STUDY_KIND, _open_study, namespaces, self._polls.notify)
        self.sites = Mirror(kube, SITE_KIND, parse_site, namespaces, self._on_sites_changed)
        self._statuses = SiteStatusWriter(kube)
        self._ready: dict[str, dict[str, tuple[bool, datetime]]] = {}
        """Whether a site is ready and when it said so, by the UID of the job and the name of the
        site."""

    def keys_of(self, site: str) -> set[str]:
        """Return the keys of all FederatedSites with this name.

        A suspended site may still poll, because that is how it learns that its jobs are gone.
        """
        if self.jobs.unlisted or self.studies.unlisted or self.sites.unlisted:
            raise RpcFaultError(FaultCode.BUSY, "the hub is starting")
        return {spec.public_key for key, spec in self.sites.items() if key.name == site}

    async def offers(
        self, caller: SiteCaller, report: SiteReport, seen: str
    ) -> list[Offer | StudyRequest]:
        """Record a site's report, and return its offers once they are not those ``seen``."""
        if caller.public_key not in self._active_keys():
            caller.connection.revoke()

        for site_key, listing in self._offers_by_namespace(caller, report).items():
            self._record_readiness(caller.name, listing.jobs, report)
            self._statuses.submit(site_key, _site_status(site_key.namespace, listing, report))

        def list_offers() -> list[Offer | StudyRequest]:
            listings = self._offers_by_namespace(caller, report).values()
            return [offer for listing in listings for offer in listing.offers]

        return await self._polls.next_offers(list_offers, seen)

    def _active_keys(self) -> set[str]:
        now = datetime.now(UTC)
        return {spec.public_key for spec in self.sites.values() if spec.is_active(now)}

    def _on_sites_changed(self) -> None:
        active = self._active_keys()
        self.http.revoke(lambda client: client not in active)
        self._polls.notify()

    def _record_readiness(self, name: str, offers: Iterable[Offer], report: SiteReport) -> None:
        now = datetime.now(UTC)
        # Keep the reports about existing jobs only.
        uids = [entry.job.uid for entry in self.jobs.values()]
        self._ready = {uid: self._ready.get(uid, {}) for uid in uids}
        for offer in offers:
            is_ready = report.states.get(offer.uid) == "ready"
            was_ready, _ = self._ready[offer.uid].get(name, (False, now))
            self._ready[offer.uid][name] = is_ready, now
            if is_ready != was_ready:
                self._polls.notify()

    def _offers_by_namespace(
        self, caller: SiteCaller, report: SiteReport
    ) -> dict[JobKey, _NamespaceOffers]:
        """Return a site's offers for each of its FederatedSites."""
        # Another namespace may have given the same name to another organization.
        site_keys = [
            key
            for key, spec in self.sites.items()
            if key.name == caller.name and spec.public_key == caller.public_key
        ]
        # The shares do not depend on any job, so one namespace cannot displace another's offers.
        shares = len(site_keys)
        listings = {}
        for key in sorted(site_keys, key=lambda key: key.namespace):
            quota = OfferQuota(max(MAX_OPEN_OFFERS // shares, 1), MAX_LIST_BYTES // shares)
            add_jobs = partial(self._add_jobs, key.namespace, caller.name, report, quota)
            skipped_jobs = add_jobs(suspended=False)
            skipped_studies = self._add_studies(key.namespace, caller.name, quota)
            # These come last, because each refused analysis of a study leaves one behind.
            skipped_jobs += add_jobs(suspended=True)
            listings[key] = _NamespaceOffers(quota.offers, skipped_jobs, skipped_studies)
        return listings

    def _sites_of(self, namespace: str) -> dict[str, SiteSpec]:
        return {key.name: spec for key, spec in self.sites.items() if key.namespace == namespace}

    def _add_studies(self, namespace: str, site: str, quota: OfferQuota) -> list[StudyAnswer]:
        """Add a namespace's requests to a site's quota, and return why any are left out."""
        now = datetime.now(UTC)
        registered = self._sites_of(namespace)
        if not registered[site].is_active(now):
            return []
        keys = {name: spec.public_key for name, spec in registered.items()}
        entries = [entry for key, entry in self.studies.items() if key.namespace == namespace]
        # All replicas must send the same list.
        entries.sort(key=lambda entry: entry.study.terms.name)
        skipped = []
        for entry in entries:
            uid, spec, terms = entry.study
            if site not in terms.all_sites or now.timestamp() >= terms.ends_at:
                continue
            if not quota.is_exceeded and site not in entry.offer_errors:
                try:
                    quota.add(make_study_request(spec, site, keys, uid=uid, namespace=namespace))
                except Exception as error:  # noqa: BLE001 - one tenant's study must not stop the others
                    entry.offer_errors[site] = _describe_invalid_offer(error)

            answer = partial(StudyAnswer, study=terms.name, request=uid)
            if site in entry.offer_errors:
                skipped.append(answer(state="refused", reason=entry.offer_errors[site]))
            elif quota.is_exceeded:
                skipped.append(answer(state="waiting", reason=_OVER_QUOTA))
        return skipped

    def _add_jobs(
        self, namespace: str, site: str, report: SiteReport, quota: OfferQuota, *, suspended: bool
    ) -> list[RefusedJob]:
        """Add a namespace's suspended jobs, or its others, to a site's quota, oldest first.

        Return why any are left out.
        """
        now = datetime.now(UTC)
        registered = self._sites_of(namespace)
        entries = [entry for key, entry in self.jobs.items() if key.namespace == namespace]
        entries = [entry for entry in entries if bool(entry.job.spec.suspend) == suspended]
        entries.sort(key=lambda entry: entry.job.created_at)
        skipped = []
        for entry in entries:
            job = entry.job
            phase = _phase_for(job, site, report, now)
            if not phase or not _admits(job, site, registered, now):
                continue
            if not quota.is_exceeded and site not in entry.offer_errors:
                try:
                    quota.add(self._make_offer(job, site, registered, phase, now))
                except Exception as error:  # noqa: BLE001 - one tenant's job must not stop the others
                    entry.offer_errors[site] = _describe_invalid_offer(error)

            # Tell the namespace why the site does not hear of a job.
            if site in entry.offer_errors:
                skipped.append(
                    RefusedJob(job=job.name, reason=entry.offer_errors[site], state="final")
                )
            elif quota.is_exceeded:
                skipped.append(RefusedJob(job=job.name, reason=_OVER_QUOTA))
        return skipped

    def _make_offer(
        self, job: Job, site: str, registered: Mapping[str, SiteSpec], phase: str, now: datetime
    ) -> Offer:
        status = job.status
        spec = with_sites(job, registered, status.coordinator.public_key, now).spec
        return make_offer(
            spec,
            site,
            answered=self._ready_sites(job, now),
            has_ended=is_finished(status),
            uid=job.uid,
            name=job.name,
            namespace=job.namespace,
            path=f"/jobs/{job.namespace}/{job.name}",
            coordinator_key=status.coordinator.public_key,
            project=_offered_project(job.spec),
            submitted=job.created_at.timestamp(),
            phase=phase,
            restarts=status.continuation.count if status.continuation else 0,
        )

    def _ready_sites(self, job: Job, now: datetime) -> list[str]:
        """Return the names of the sites that are ready for a job."""
        # Start from what the sites have told the coordinator.
        ready = {}
        if progress := job.status.progress:
            ready = {report.site: not report.reason for report in progress.site_reports}
        # A fresh report to this replica is more recent than that.
        for name, (is_ready, reported_at) in self._ready.get(job.uid, {}).items():
            if now - reported_at < _FRESH:
                ready[name] = is_ready
        return [name for name, is_ready in ready.items() if is_ready]


def _admits(job: Job, site: str, registered: Mapping[str, SiteSpec], now: datetime) -> bool:
    """Return whether a job names a site, and neither it nor its namespace has suspended it."""
    for member in job.spec.workers.sites:
        if member.name == site:
            return not admitted(member, registered, now).suspended
    return False


def _describe_invalid_offer(error: Exception) -> str:
    problem = str(error)
    if isinstance(error, ValidationError):
        first = error.errors()[0]
        problem = " ".join([*map(str, first["loc"]), first["msg"]])
    return f"the gateway cannot offer it: {problem}"[:MAX_REASON_CHARS]


def _site_status(namespace: str, listing: _NamespaceOffers, report: SiteReport) -> SiteStatus:
    """Return the part of a site's report that concerns one namespace."""
    jobs = []
    refused = []
    notes = []
    for offer in listing.jobs:
        if offer.phase in {Phase.SUCCEEDED, Phase.FAILED}:
            continue
        if offer.uid in report.refused:
            refused.append(_read_refusal(offer, report))
        else:
            jobs.append(offer.name)
        if note := report.notes.get(offer.uid):
            notes.append(SiteNote(job=offer.name, note=note))
    refused += listing.skipped_jobs

    prefix = qualify_study(namespace, "")
    studies = {
        study.removeprefix(prefix): version
        for study, version in report.studies.items()
        if study.startswith(prefix)
    }
    return SiteStatus(
        # Without the seconds, the same report is written at most once a minute.
        last_seen=datetime.now(UTC).replace(second=0),
        version=report.version,
        jobs=tuple(jobs),
        refused=tuple(refused[:MAX_JOBS]),
        notes=tuple(notes[:MAX_NOTES]),
        studies=studies,
        answers=tuple(_list_study_answers(listing, report)[:MAX_JOBS]),
        jobs_left=_count_jobs_left(listing, report),
    )


def _read_refusal(offer: Offer, report: SiteReport) -> RefusedJob:
    """Return why a site does not take part in a job."""
    uid = offer.uid
    refusal = partial(RefusedJob, job=offer.name, reason=report.refused[uid])
    state = report.states.get(uid)
    if state == "declined":
        return refusal(state="refused")
    # The site may have answered before it learned that the job was resumed.
    is_current = report.restarts.get(uid, 0) >= offer.restarts
    if state == "refused" and is_current:
        return refusal(state="final" if report.final.get(uid) else "refused")
    return refusal(state="waiting")


def _list_study_answers(listing: _NamespaceOffers, report: SiteReport) -> list[StudyAnswer]:
    answers = [
        StudyAnswer(
            study=request.name,
            request=request.uid,
            state=report.states[request.uid],
            reason=report.refused.get(request.uid, ""),
            note=report.notes.get(request.uid, ""),
        )
        for request in listing.studies
        if request.uid in report.states
    ]
    return answers + listing.skipped_studies


def _count_jobs_left(listing: _NamespaceOffers, report: SiteReport) -> dict[str, int]:
    """Return how many further jobs a site allows, by the name of the study."""
    # The count that comes with a finished job may be old.
    finished = {Phase.SUCCEEDED, Phase.FAILED, DELIVERING}
    offers: list[Offer | StudyRequest] = [job for job in listing.jobs if job.phase not in finished]
    offers += listing.studies
    return {
        offer.study.terms.name: report.jobs_left[offer.uid]
        for offer in offers
        if offer.study.terms is not None and offer.uid in report.jobs_left
    }


def _offered_project(spec: Spec) -> OfferedProject | None:
    """Return the project that the sites download, or None if they have the code already."""
    project = spec.project
    if project and project.for_sites:
        return OfferedProject(sha256=project.sha256, requirements=project.requirements)
    return None


def _phase_for(job: Job, site: str, report: SiteReport, now: datetime) -> str:
    """Return the phase to offer to a site, or "" if the site need not hear of the job any more."""
    status = job.status
    if not is_finished(status):
        if job.spec.suspend:
            return QUEUED
        return status.phase or "Pending"

    delivery = status.delivery
    if delivery and site in delivery.serving:
        return DELIVERING
    # The site is done with the job, or has never heard of it.
    if report.states.get(job.uid, "done") == "done":
        return ""
    # The site will get the final model, but no pod serves it yet.
    if delivery and site in delivery.sites and not delivery.obstacle:
        return QUEUED
    time_since_end = now - (status.completion_time or now)
    return status.phase if time_since_end < _ENDED_FOR else ""


def _open_job(raw: Mapping[str, Any]) -> _OpenJob | None:
    """Parse a job if it has sites and has been started."""
    # Sites must approve the spec that the coordinator has, and not an edit that was refused.
    job = last_accepted(parse_job(raw))
    if job is None or job.deleting:
        return None
    has_started = job.status.coordinator.public_key
    return _OpenJob(job) if job.spec.workers.sites and has_started else None


def _open_study(raw: Mapping[str, Any]) -> _OpenStudy | None:
    """Parse a study. The CRD cannot express all rules, so it may be invalid."""
    study = parse_study(raw)
    if study is None:
        key = object_key(raw)
        log_event("study_invalid", at="warning", namespace=key.namespace, study=key.name)
        return None
    return _OpenStudy(study)


async def _renew_certificates(socket: str, files: list[Path]) -> None:
    """Make HAProxy reload its certificates when they change. Open connections are not affected."""
    loaded = [fingerprint(file) for file in files]
    while True:
        await asyncio.sleep(_CHECK_SECONDS)
        current = [fingerprint(file) for file in files]
        if current == loaded:
            continue
        try:
            reader, writer = await asyncio.open_unix_connection(socket)
            writer.write(b"reload\n")
            await reader.read()
            writer.close()
        except OSError as error:
            log_event("certificates_not_reloaded", at="warning", error=str(error))
            continue
        loaded = current
        log_event("certificates_reloaded")
