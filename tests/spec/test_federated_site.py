"""Who may take part in a job, by the job and by the FederatedSites of its namespace."""

from datetime import UTC, datetime

import pytest
from pydantic import ValidationError

from fedcore.spec import Site, Spec
from fedcore.spec.federated_site import SiteSpec, admitted

JOBS_KEY, KEY = (f"ed25519:{letter * 43}=" for letter in "ab")
NOW = datetime(2026, 11, 25, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("named", "known", "expected"),
    [
        pytest.param({"publicKey": JOBS_KEY}, None, (JOBS_KEY, True), id="key only in the job"),
        pytest.param({}, None, (None, True), id="unknown"),
        pytest.param({}, {}, (KEY, False), id="key in the FederatedSite"),
        pytest.param({"publicKey": JOBS_KEY}, {}, (KEY, False), id="the FederatedSite wins"),
        pytest.param({"suspended": True}, {}, (KEY, True), id="suspended in this job"),
        pytest.param({}, {"suspended": True}, (KEY, True), id="suspended in all jobs"),
        pytest.param({}, {"notAfter": "2026-11-25"}, (KEY, False), id="last day"),
        pytest.param({}, {"notAfter": "2026-11-24"}, (KEY, True), id="the day after"),
    ],
)
def test_admitted(named, known, expected):
    site = Site.model_validate({"name": "hospital", "indexes": "0", **named})
    sites = (
        {} if known is None else {"hospital": SiteSpec.model_validate({"publicKey": KEY, **known})}
    )
    found = admitted(site, sites, NOW)
    assert (found.public_key, found.suspended) == expected


def test_a_date_is_a_date():
    with pytest.raises(ValidationError, match="notAfter"):
        SiteSpec.model_validate({"publicKey": KEY, "notAfter": "next year"})


def spec(*sites, **more):
    workers = {"replicas": 4, "maxSamples": 50, "sites": sites}
    return Spec.model_validate(
        {
            "rounds": 1,
            "task": {"entrypoint": "a:b"},
            "workers": workers,
            "security": {"secureAggregation": {"mode": "off"}},
            **more,
        }
    )


SITES = {"name": "a", "indexes": "1,9"}, {"name": "b", "indexes": "3", "maxSamples": 70}


def test_slots_and_samples_of_sites():
    workers = spec(*SITES).workers
    assert (workers.site_slots, workers.own_slots) == ({1, 3}, (0, 2))
    assert [workers.sample_limit(index) for index in range(4)] == [50, 50, 50, 70]


def test_a_job_with_sites_waits_for_them_unless_it_says_otherwise():
    def limits(spec):
        return spec.startup_deadline_seconds, spec.quorum.loss_grace_period_seconds

    assert limits(spec()) == (1800, None)
    assert limits(spec(*SITES)) == limits(spec(*SITES, quorum={"percent": 50})) == (0, 604_800)
    assert limits(
        spec(*SITES, startupDeadlineSeconds=60, quorum={"lossGracePeriodSeconds": 5})
    ) == (60, 5)
