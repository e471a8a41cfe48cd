"""Ask the sites of a namespace to approve a study, which is a FederatedStudy."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from fedcore._util.text import one_line
from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.watcher import list_objects
from fedcore.spec import API_VERSION
from fedcore.spec.federated_site import SiteSpec, SiteStatus
from fedcore.spec.federated_study import STUDY_KIND, parse_study
from fedcore_studies.federation.standing import SiteAnswer, StudyOverview, list_participants

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.spec import StudySpec
    from fedcore.spec.federated_site import StudyAnswer

_CONNECTED_FOR = timedelta(minutes=3)
"""The gateway records a site's last poll only to the minute."""


def request_study(kubectl: Kubectl, study: StudySpec) -> str:
    """Create or update a FederatedStudy, and return the UID of its request."""
    assert study.terms is not None
    return _store(kubectl, study, _find_object(kubectl, study.terms.name))


def _store(kubectl: Kubectl, study: StudySpec, existing: dict[str, Any] | None) -> str:
    assert study.terms is not None
    name = study.terms.name
    spec = study.model_dump(mode="json", by_alias=True, exclude_none=True)
    if existing is None:
        manifest = {"apiVersion": API_VERSION, "kind": STUDY_KIND, "metadata": {"name": name}}
        return _write(kubectl, "create", {**manifest, "spec": spec})
    stored = parse_study(existing)
    if stored is not None and stored.spec == study:
        return stored.uid
    return _write(kubectl, "replace", existing | {"spec": spec})


def amend_request(kubectl: Kubectl, study: StudySpec) -> None:
    """If a job's study has a request, update it, so that no steward approves outdated terms."""
    existing = None if study.terms is None else _find_object(kubectl, study.terms.name)
    if existing is not None:
        _store(kubectl, study, existing)


def read_study(kubectl: Kubectl, name: str) -> StudyOverview:
    """Return where the sites stand on a FederatedStudy. Raise `JobError` if there is none."""
    existing = _find_object(kubectl, name)
    study = None if existing is None else parse_study(existing)
    if study is None:
        raise JobError(f"the {STUDY_KIND} {name} has been deleted, or is invalid")
    now = datetime.now(UTC)
    members = []
    connected = []
    answers = {}
    for site in list_objects(kubectl, "federatedsites"):
        site_name = site["metadata"]["name"]
        status = SiteStatus.model_validate(site.get("status") or {})
        if SiteSpec.model_validate(site["spec"]).is_active(now):
            members.append(site_name)
        if is_connected(status, now):
            connected.append(site_name)
        for answer in status.answers:
            if answer.request == study.uid:
                answers[site_name] = read_answer(answer, status)
    sites = list_participants(study.terms, answers, members, connected)
    return StudyOverview(study.uid, study.terms, sites)


def is_connected(status: SiteStatus, now: datetime) -> bool:
    """Return whether a site has polled the gateway lately."""
    return status.last_seen is not None and now - status.last_seen < _CONNECTED_FOR


def read_answer(answer: StudyAnswer, status: SiteStatus) -> SiteAnswer:
    """Return one of the answers in a site's status, in the form that a hub has."""
    return SiteAnswer(
        state=answer.state,
        reason=one_line(answer.reason),
        note=one_line(answer.note),
        jobs_left=status.jobs_left.get(answer.study),
    )


def _find_object(kubectl: Kubectl, name: str) -> dict[str, Any] | None:
    studies = list_objects(kubectl, "federatedstudies")
    return next((study for study in studies if study["metadata"]["name"] == name), None)


def _write(kubectl: Kubectl, verb: str, manifest: dict[str, Any]) -> str:
    output = kubectl.run(verb, "--filename=-", "--output=json", stdin=json.dumps(manifest))
    stored = parse_study(json.loads(output))
    if stored is None:
        raise JobError("the cluster has another version of FedCore, and has altered the study")
    return stored.uid
