"""``kubectl fedjob sites``: the FederatedSites of a namespace, their jobs, and why they refuse
some.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import one_line
from fedcore.jobs.kubernetes.errors import ApiError, CommandError
from fedcore.jobs.kubernetes.watcher import jobs_path
from fedcore.reporting.caveats import describe_note
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.terminal import align
from fedcore.spec import Status, parse_indexes
from fedcore.spec.federated_site import SiteSpec, SiteStatus

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.jobs.kubernetes.api_client import Http


def read_sites(http: Http, namespace: str) -> list[dict[str, Any]]:
    """Return the FederatedSites of a namespace. Raise `CommandError` if they cannot be read."""
    try:
        return list(http.get(jobs_path(namespace, "federatedsites")).get("items") or ())
    except ApiError as error:
        if error.code != 404:
            raise
        raise CommandError(
            "this cluster has no FederatedSites; update FedCore's CRDs", error.exit_code
        ) from None


def admitted_sites(http: Http, namespace: str, now: datetime) -> list[str]:
    """Return the names of the sites that may take part in jobs. Raises like `read_sites`."""
    return [
        one["metadata"]["name"]
        for one in read_sites(http, namespace)
        if _state(SiteSpec.model_validate(one["spec"]), now) == "admitted"
    ]


def list_sites(http: Http, namespace: str, now: datetime) -> str:
    """Return the table, and below it what sites refuse, and their notes.

    Raises
    ------
    CommandError
        The sites or jobs cannot be read.
    """
    sites = read_sites(http, namespace)
    if not sites:
        return f"Namespace {namespace} has no FederatedSites."
    jobs = http.get(jobs_path(namespace)).get("items") or []
    rows, refusals = [("SITE", "STATE", "LAST SEEN", "VERSION", "WORKERS")], []
    for raw in sites:
        name, status = raw["metadata"]["name"], SiteStatus.model_validate(raw.get("status") or {})
        seen = (
            "never"
            if status.last_seen is None
            else f"{span((now - status.last_seen).total_seconds())} ago"
        )
        state = _state(SiteSpec.model_validate(raw["spec"]), now)
        rows.append(
            (
                name,
                state,
                seen,
                one_line(status.version) or "-",
                ", ".join(_workers(name, jobs)) or "-",
            )
        )
        refusals += [
            f"{name} refuses {refused.job}: {one_line(refused.reason)}"
            for refused in status.refused
        ]
        refusals += [
            f"{one.job}: {describe_note(name, one_line(one.note))}" for one in status.notes
        ]
    return "\n".join([align(rows), *refusals])


def _state(site: SiteSpec, now: datetime) -> str:
    if site.suspended:
        return "suspended"
    if site.ends is not None and site.ends <= now:
        return "expired"
    return "admitted"


def _workers(site: str, jobs: list[dict[str, Any]]) -> Iterator[str]:
    """Yield each unfinished job that includes the site, with the number of the site's workers that
    are connected to its coordinator.
    """
    for job in jobs:
        status = Status.model_validate(job.get("status") or {})
        live = (
            parse_indexes(status.progress.sites)
            if status.progress is not None and status.progress.sites
            else frozenset()
        )
        for named in job["spec"]["workers"].get("sites") or ():
            if named["name"] == site and status.completion_time is None:
                slots = parse_indexes(named["indexes"])
                yield f"{job['metadata']['name']} {len(slots & live)}/{len(slots)}"
