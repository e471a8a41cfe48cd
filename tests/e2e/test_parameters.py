"""A task gets the same values from a file, through kubectl, from Python and at a site."""

import json
from dataclasses import asdict

import pytest

from fedcore.jobs.python_api.runs import _as_parameter
from fedcore.spec.loading import InvalidJobError, load_job
from fedcore.tasks import InvalidParameterError, parse_parameters
from fedcore_operator.api.job import parse_job
from support.spellings import draw
from tests.e2e.figures import record_figure
from tests.e2e.test_apiserver import begun, fresh, job, kubectl  # noqa: F401 - fixtures

pytestmark = [pytest.mark.integration, pytest.mark.studies]


def read(declaration, parameters):
    try:
        return repr(parse_parameters(declaration, parameters))
    except InvalidParameterError as error:
        return error.name


def test_random_parameters_are_the_same_everywhere_or_refused(fresh, tmp_path):  # noqa: F811
    from fedcore_studies.federation.offers import Offer

    accepted = []
    for seed in range(600):
        spelled = draw(seed)
        (tmp_path / "job.yaml").write_text(spelled.text)
        try:
            accepted.append((spelled, load_job(tmp_path / "job.yaml")))
        except InvalidJobError as error:
            assert all("quotes" in problem.message for problem in error.problems)  # noqa: PT017
    record_figure("random jobs whose spelling is accepted", len(accepted), "of 600")
    assert 150 < len(accepted) < 450

    fresh.done("apply", "-f", "-", given="---\n".join(spelled.text for spelled, _ in accepted))
    stored = json.loads(fresh.done("get", "fj", "-o", "json"))["items"]
    on_cluster = {one["metadata"]["name"]: parse_job(one).spec for one in stored}
    for spelled, local in accepted:
        parameters = local.spec.task.parameters
        spec = on_cluster[local.name]
        assert spec.task.parameters == parameters, spelled.text

        offer = Offer.of(spec, None, uid="job", name="job", coordinator_key="")
        at_site = Offer.model_validate_json(offer.model_dump_json()).make_trial_welcome()
        assert at_site.parameters == parameters

        expected = read(spelled.declaration, parameters)
        if expected.startswith("Settings"):
            values = asdict(parse_parameters(spelled.declaration, parameters))
            from_python = {name: _as_parameter(value) for name, value in values.items()}
            assert read(spelled.declaration, from_python) == expected


@pytest.mark.parametrize(
    ("task", "path", "other"),
    [
        ({"entrypoint": "a:b", "parameters": {"lr": 0.1}}, "parameters", {"lr": 0.2}),
        ({"entrypoint": "a:b", "parameters": {"lr": [1, 2]}}, "parameters", {"lr": [1, 3]}),
        ({"script": {"path": "a.py", "args": ["--lr", 0.1]}}, "script", {"args": ["--lr", 0.2]}),
    ],
)
def test_untyped_values_cannot_change_once_the_job_has_started(fresh, task, path, other):  # noqa: F811
    def patch(spec):
        return "patch", "fj", "mnist", "--type=merge", "-p", json.dumps({"spec": spec})

    fresh.done("create", "-f", "-", given=job({"task": task}))
    begun(fresh)
    fresh.done(*patch({"rounds": 6}))
    assert "immutable" in fresh.refused(*patch({"task": {path: other}}))


def test_a_job_is_among_all_resources(fresh):  # noqa: F811
    fresh.done("create", "-f", "-", given=job())
    assert "federatedjob.fedcore.dev/mnist" in fresh.done("get", "all")
