"""``fedcore site check`` judges the terms that the site would be offered."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app

ENTRYPOINT = "fedcore.tasks.mnist:task"


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sites = [
        {"name": name, "indexes": str(index)}
        for index, name in enumerate(("a", "b", "c", "external"))
    ]
    spec = {
        "rounds": 2,
        "task": {"entrypoint": ENTRYPOINT},
        "workers": {"replicas": 4, "evaluators": 1, "sites": sites},
    }
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "study"},
        "spec": spec,
    }
    Path("job.yaml").write_text(json.dumps(job))

    def check(*options, **rule):
        rule |= {"name": "study", "entrypoint": ENTRYPOINT, "limits": {"epochs": 100, "rounds": 2}}
        Path("site.yaml").write_text(json.dumps({"jobs": [rule]}))
        return CliRunner().invoke(app, ["site", "check", "job.yaml", *options])

    return check


@pytest.mark.slow
@pytest.mark.parametrize(("site", "codes"), [("a", [1, 0]), ("external", [0, 1])])
def test_the_verdict_depends_on_whether_the_site_trains(check, site, codes):
    rules = [{"evaluateOnly": True}, {"secureAggregation": "required"}]
    assert [check("--site", site, **rule).exit_code for rule in rules] == codes
    Path(f"{site}.key").touch()
    assert [check(**rule).exit_code for rule in rules] == codes


def test_the_site_is_not_guessed(check):
    for options, message in (
        ((), "pass --site with one of: a, b, c, external"),
        (("--site", "d"), "the job has no site d"),
    ):
        done = check(*options)
        assert done.exit_code == 2
        assert message in done.stderr
