"""The sites of a namespace, which are FederatedSites: invite, admit, list and revoke them.

Invitations and replies are the files of `fedcore_studies.federation.invitation`.
"""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count, one_line, validation_message
from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.watcher import list_objects
from fedcore.protocol.auth.certificates import CertificateError, only_certificates
from fedcore.protocol.auth.keys import show_fingerprint
from fedcore.reporting.views.durations import span
from fedcore.spec import API_VERSION, Status, parse_indexes
from fedcore.spec.federated_site import SITE_KIND, SiteSpec, SiteStatus
from fedcore_studies.federation.invitation import Invitation, Reply
from fedcore_studies.federation.standing import StudyParticipant, find_standing
from fedcore_studies.jobs.interface import SiteState
from fedcore_studies.jobs.kubernetes.studies import is_connected, read_answer

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.jobs.kubernetes.kubectl import Kubectl

_GATEWAY_LABELS = "app.kubernetes.io/name=fedcore,app.kubernetes.io/component=gateway"
_HOST_ANNOTATION = "external-dns.alpha.kubernetes.io/hostname"


def read_site_statuses(kubectl: Kubectl) -> dict[str, SiteStatus]:
    """Return the last report of each site."""
    return {
        site["metadata"]["name"]: SiteStatus.model_validate(site.get("status") or {})
        for site in list_objects(kubectl, "federatedsites")
    }


def admitted_sites(kubectl: Kubectl) -> list[str]:
    """Return the names of the sites that may take part in the jobs of a namespace."""
    return [site.name for site in NamespaceSites(kubectl).sites() if site.state == "admitted"]


class NamespaceSites:
    """The sites of a namespace. Its methods raise `JobError`."""

    def __init__(self, kubectl: Kubectl) -> None:
        self.kubectl = kubectl

    def sites(self) -> list[SiteState]:
        """Return all sites, with their last contact, their jobs, and what they have said."""
        now = datetime.now(UTC)
        jobs = list_objects(self.kubectl, "federatedjobs")
        states = []
        for site in list_objects(self.kubectl, "federatedsites"):
            name = site["metadata"]["name"]
            spec = SiteSpec.model_validate(site["spec"])
            status = SiteStatus.model_validate(site.get("status") or {})
            facts = [*_describe_status(status, now), *_describe_workers(name, jobs)]
            note = "; ".join(map(one_line, facts))
            fingerprint = show_fingerprint(spec.public_key)
            studies = tuple(_describe_studies(name, spec, status, now))
            states.append(SiteState(name, _site_state(spec, now), fingerprint, note, studies))
        return states

    def invite(
        self,
        names: Sequence[str],
        file: Path,
        *,
        address: str | None = None,
        ca_file: Path | None = None,
        gateway_namespace: str = "fedcore-system",
    ) -> Invitation:
        """Write the invitation to the cluster's gateway.

        Parameters
        ----------
        address : str, optional
            URL at which the sites reach the gateway. By default, it has the chart's host name.
        ca_file : Path, optional
            Authority that has issued the gateway's certificate, unless it is a public one.
        """
        host, public_key = self._find_gateway(gateway_namespace)
        try:
            authority = ""
            if ca_file is not None:
                authority = only_certificates(ca_file.read_bytes()).decode()
            invitation = Invitation(
                address=address or f"https://{host}",
                hub_key=public_key,
                certificate_authority=authority,
                sites=tuple(dict.fromkeys(names)),
            )
            # Unlike a hub, a cluster has no record of its invitations.
            if file.exists() and file.read_bytes() != invitation.text().encode():
                raise JobError(
                    f"{file} exists, and is needed to admit its replies; choose another file with "
                    "--invitation"
                )
            write_atomically(file, invitation.text())
        except ValidationError as error:
            problem = error.errors()[0]
            raise JobError(f"{problem['loc'][0]}: {validation_message(problem)}") from None
        except CertificateError as error:
            raise JobError(f"--ca-file: {error}") from None
        except OSError as error:
            raise JobError(f"{error.filename}: {error.strerror}") from None
        return invitation

    def admit(
        self,
        replies: Sequence[Path],
        *,
        replace: bool,
        invitation: Path = Path("federation.invitation"),
    ) -> None:
        """Create a FederatedSite for each reply, or for none if a key conflicts with another.

        A site that exists keeps its other settings, and gets another key only with ``replace``.
        """
        keys = self._public_keys()
        manifests = []
        for reply in _read_replies(replies, invitation):
            has_other_key = keys.get(reply.site, reply.public_key) != reply.public_key
            if has_other_key and not replace:
                raise JobError(
                    f"{reply.site} has a different key; confirm the fingerprint "
                    f"{show_fingerprint(reply.public_key)} by phone, then pass --replace"
                )
            # One organization must not count as two.
            for name, key in keys.items():
                if key == reply.public_key and name != reply.site:
                    raise JobError(
                        f"{reply.site} has the same key as {name}; each site must create its own"
                    )
            keys[reply.site] = reply.public_key
            manifests.append(
                {
                    "apiVersion": API_VERSION,
                    "kind": SITE_KIND,
                    "metadata": {"name": reply.site},
                    "spec": {"publicKey": reply.public_key},
                }
            )
        self.kubectl.run(
            "apply",
            "--server-side",
            "--force-conflicts",
            "--field-manager=kubectl-fedjob",
            "--filename=-",
            stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests}),
        )

    def revoke(self, name: str) -> None:
        """Lock a site out of all jobs of the namespace.

        It is suspended, not deleted, because a job could then admit it with a key of its own.
        """
        names = self._public_keys()
        if name not in names:
            raise JobError(
                f"{name} is not a site of namespace {self.kubectl.namespace}; its sites are "
                f"{', '.join(names) or 'none'}"
            )
        patch = '--patch={"spec": {"suspended": true}}'
        self.kubectl.run("patch", f"federatedsites.fedcore.dev/{name}", "--type=merge", patch)

    def _public_keys(self) -> dict[str, str]:
        sites = list_objects(self.kubectl, "federatedsites")
        return {site["metadata"]["name"]: site["spec"]["publicKey"] for site in sites}

    def _find_gateway(self, namespace: str) -> tuple[str, str]:
        """Return the host name and the public key of the gateway in a namespace."""
        http = self.kubectl.http
        path = f"/api/v1/namespaces/{namespace}"
        services = http.items(f"{path}/services", labelSelector=_GATEWAY_LABELS)
        if len(services) != 1:
            raise JobError(
                f"namespace {namespace} has {len(services) or 'no'} gateways; install FedCore "
                "with gateway.enabled=true, or name its namespace with --gateway-namespace"
            )
        metadata = services[0]["metadata"]
        host = metadata.get("annotations", {}).get(_HOST_ANNOTATION, "")
        secret = http.get(f"{path}/secrets/{metadata['name']}")
        return host, base64.b64decode(secret["data"].get("public", "")).decode()


def _read_replies(files: Sequence[Path], invitation_file: Path) -> list[Reply]:
    """Read replies. Raise `JobError` unless each is intact and answers the invitation."""
    try:
        invitation = Invitation.read(invitation_file)
        replies = [Reply.read(file) for file in files]
    except ValueError as error:
        raise JobError(str(error)) from None
    for file, reply in zip(files, replies, strict=True):
        if reply.invitation != invitation.fingerprint or reply.site not in invitation.sites:
            raise JobError(
                f"{file} does not answer {invitation_file}; pass the one that the site received "
                "as --invitation"
            )
    if len({reply.site for reply in replies}) < len(replies):
        raise JobError(
            "two replies are from the same site; pass only the one whose fingerprint it confirms"
        )
    return replies


def _site_state(site: SiteSpec, now: datetime) -> str:
    if site.suspended:
        return "suspended"
    if site.ends is not None and site.ends <= now:
        return "expired"
    return "admitted"


def _describe_status(status: SiteStatus, now: datetime) -> Iterator[str]:
    if status.last_seen is None:
        yield "never seen"
    else:
        yield f"seen {span((now - status.last_seen).total_seconds())} ago"
    if status.version:
        yield f"version {status.version}"
    for refusal in status.refused:
        verb = "is not ready for" if refusal.state == "waiting" else "refuses"
        yield f"{verb} {refusal.job}: {refusal.reason}"
    for note in status.notes:
        yield f"says about {note.job}: {note.note}"


def _describe_studies(
    name: str, spec: SiteSpec, status: SiteStatus, now: datetime
) -> Iterator[str]:
    for entry in status.answers:
        answer = read_answer(entry, status)
        standing = find_standing(
            answer, is_member=spec.is_active(now), is_connected=is_connected(status, now)
        )
        site = StudyParticipant(name, only_validates=False, standing=standing, answer=answer)
        yield f"study {entry.study}: {site.sentence}"
    # A study may have jobs but no request.
    for study in status.jobs_left.keys() - {entry.study for entry in status.answers}:
        yield f"study {study}: {name} has {count(status.jobs_left[study], 'job')} left"


def _describe_workers(site: str, jobs: list[dict[str, Any]]) -> Iterator[str]:
    """Say for each unfinished job of a site how many of the site's workers are connected."""
    for job in jobs:
        status = Status.model_validate(job.get("status") or {})
        if status.completion_time is not None:
            continue
        connected: frozenset[int] = frozenset()
        if status.progress is not None and status.progress.sites:
            connected = parse_indexes(status.progress.sites)
        for entry in job["spec"]["workers"].get("sites") or ():
            if entry["name"] == site:
                slots = parse_indexes(entry["indexes"])
                yield f"{len(slots & connected)}/{len(slots)} workers in {job['metadata']['name']}"
