"""The Accepted condition, and what responses of the API server mean."""

import pytest

from fedcore_operator.api.conditions import condition
from fedcore_operator.controller.admission import judge_spec, needs_dry_run, set_accepted
from fedcore_operator.controller.api_responses import (
    ApiStatus,
    CreateResult,
    create_result,
    dry_run_result,
    error_class,
)
from fedcore_operator.controller.observation import CreateFailure, DryRunResult
from support.operator_objects import (
    NOW,
    SETTINGS,
    make_job,
    make_rejected_job,
    make_status,
    observe,
)

POLICY = "ValidatingAdmissionPolicy 'p' with binding 'b' denied request: no"
DOWN = (
    'failed calling webhook "w": failed to call webhook: Post "https://w.svc": connection refused'
)
ACCEPTED = ("Accepted", "True", "Valid")


@pytest.mark.parametrize(
    ("conditions", "changes", "fields", "expected"),
    [
        pytest.param([], {}, {}, True, id="new job"),
        pytest.param([ACCEPTED], {}, {}, False, id="accepted"),
        pytest.param([ACCEPTED], {}, {"generation": 4}, True, id="changed since"),
        pytest.param(
            [("Accepted", "False", "InvalidPodTemplate")],
            {},
            {},
            True,
            id="a LimitRange may change",
        ),
        pytest.param(
            [("Accepted", "False", "PodForbidden")], {}, {}, True, id="the namespace may change"
        ),
        pytest.param(
            [("Complete", "True", "Completed")], {}, {"generation": 4}, False, id="finished"
        ),
        pytest.param(
            [],
            {"workers.template": {"spec": {"hostname": "x"}}},
            {},
            False,
            id="known to be invalid",
        ),
        pytest.param([], {}, {"namespace": "fedcore"}, False, id="known to be forbidden"),
        pytest.param(
            [("Accepted", "False", "JobForbidden")], {}, {}, True, id="the settings have changed"
        ),
        pytest.param([], {}, {"deleting": True}, False, id="being deleted"),
    ],
)
def test_needs_dry_run(conditions, changes, fields, expected):
    assert (
        needs_dry_run(make_job(changes, make_status(*conditions), **fields), SETTINGS) is expected
    )


def test_an_invalid_job_needs_no_dry_run():
    assert not needs_dry_run(make_rejected_job(), SETTINGS)


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        pytest.param(ApiStatus(201), "Valid", id="valid"),
        pytest.param(ApiStatus(409), "Valid", id="name taken"),
        pytest.param(
            ApiStatus(400, 'strict decoding error: unknown field "spec.x"'),
            "InvalidPodTemplate",
            id="unknown field",
        ),
        pytest.param(ApiStatus(422, "Pod is invalid"), "InvalidPodTemplate", id="invalid value"),
        pytest.param(
            ApiStatus(400, 'webhook "w" does not support dry run'),
            "ValidNotDryRun",
            id="webhook with side effects",
        ),
        pytest.param(ApiStatus(403, "exceeded quota"), "PodForbidden", id="quota"),
        pytest.param(
            ApiStatus(422, f'pods "p" is forbidden: {POLICY}'), "PodForbidden", id="policy in CEL"
        ),
        pytest.param(
            ApiStatus(400, 'admission webhook "w" denied the request: no'),
            "PodForbidden",
            id="webhook",
        ),
        pytest.param(
            ApiStatus(500, f"Internal error occurred: {DOWN}"),
            "PodForbidden",
            id="webhook that is down",
        ),
        pytest.param(ApiStatus(429), None, id="too many requests"),
        pytest.param(ApiStatus(500), None, id="server error"),
        pytest.param(ApiStatus(0), None, id="no answer"),
    ],
)
def test_dry_run_result(status, reason):
    result = dry_run_result(status)
    assert (result and str(result.reason)) == reason
    assert result is None or result.accepted == (reason in {"Valid", "ValidNotDryRun"})


@pytest.mark.parametrize(
    ("changes", "observed", "expected"),
    [
        pytest.param({}, {}, None, id="nothing known"),
        pytest.param({}, {"dry_run": DryRunResult("Valid")}, ("True", "Valid"), id="valid"),
        pytest.param(
            {},
            {"dry_run": DryRunResult("PodForbidden", "quota")},
            ("False", "PodForbidden"),
            id="forbidden",
        ),
        pytest.param(
            {"workers.template": {"spec": {"subdomain": "x"}}},
            {},
            ("False", "InvalidPodTemplate"),
            id="reserved field",
        ),
        pytest.param(
            {},
            {
                "dry_run": DryRunResult("Valid"),
                "create_failures": (CreateFailure(None, 1, "taken", NOW, "Service mnist"),),
            },
            ("False", "NameConflict"),
            id="name taken",
        ),
    ],
)
def test_set_accepted(changes, observed, expected):
    job = make_job(changes)
    observation = observe(**observed)
    verdict = judge_spec(job, observation, SETTINGS)
    accepted = condition(set_accepted(job, verdict, observation, NOW), "Accepted")
    assert (accepted and (accepted.status, accepted.reason)) == expected
    assert accepted is None or (accepted.observed_generation == 3 and accepted.message)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        pytest.param(ApiStatus(201), CreateResult.CREATED, id="created"),
        pytest.param(ApiStatus(409), CreateResult.ALREADY_CREATED, id="created before"),
        pytest.param(ApiStatus(404, "404 page not found"), CreateResult.REFUSED, id="no CRD"),
        pytest.param(ApiStatus(404), CreateResult.NAMESPACE_GONE, id="namespace was deleted"),
        pytest.param(
            ApiStatus(403, causes=("NamespaceTerminating",)),
            CreateResult.NAMESPACE_GONE,
            id="being deleted",
        ),
        pytest.param(ApiStatus(403, "exceeded quota"), CreateResult.REFUSED, id="quota"),
        pytest.param(ApiStatus(422), CreateResult.REFUSED, id="invalid"),
        pytest.param(
            ApiStatus(404, 'admission webhook "w" denied the request: no'),
            CreateResult.REFUSED,
            id="webhook",
        ),
        pytest.param(ApiStatus(500, DOWN), CreateResult.REFUSED, id="webhook that is down"),
        pytest.param(ApiStatus(429), CreateResult.UNAVAILABLE, id="too many requests"),
        pytest.param(ApiStatus(503), CreateResult.UNAVAILABLE, id="server error"),
    ],
)
def test_create_result(status, expected):
    assert create_result(status) is expected


@pytest.mark.parametrize(
    ("code", "expected"), [(0, "timeout"), (429, "throttled"), (500, "api"), (403, "api")]
)
def test_error_class(code, expected):
    assert error_class(code) == expected
