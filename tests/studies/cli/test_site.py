"""``fedcore site`` without a hub: mistakes in its options, what it says about an offer, the
systemd unit.
"""

import json
import shutil
import subprocess
from contextlib import closing
from itertools import accumulate

import pytest
import yaml
from typer.testing import CliRunner

from fedcore.protocol.auth.keys import coordinator_key, create_site_key, public_text, read_site_key
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.loading import load_job
from fedcore_studies.analyses.tables import read_table
from fedcore_studies.cli.site import app
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.policy import SitePolicy
from support.limits import HANG_SECONDS
from tests.studies.federation.site.conftest import HUB, SteppedSite

POLICY = f"""\
hubs: [{{url: "{HUB.url}", key: "{HUB.key}"}}]
limits: {{epochs: 5, rounds: 10}}
"""
JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: study}
spec: {rounds: 10, workers: {replicas: 2}, task: {entrypoint: "fedcore.tasks.mnist:numpy_task"}}
"""


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Run a command in a folder with a key, a policy and a job; return its exit code and all that
    it printed.
    """
    monkeypatch.chdir(tmp_path)
    (tmp_path / "site.yaml").write_text(POLICY)
    (tmp_path / "job.yaml").write_text(JOB)

    def site(*words):
        done = CliRunner().invoke(app, words)
        return done.exit_code, done.output

    create_site_key(tmp_path / "hospital-a.key")
    return site


@pytest.fixture
def offered(site, tmp_path):
    """Offer job.yaml to a site with the policy site.yaml, and return what ``jobs`` prints."""
    folder = tmp_path / "clinic"
    folder.mkdir()

    def offered(**changes):
        job = yaml.safe_load((tmp_path / "job.yaml").read_text())
        partners = job["spec"]["workers"].setdefault("sites", [{"name": "clinic", "indexes": "0"}])
        if len(partners) == 1:
            job["spec"]["security"] = {"secureAggregation": {"mode": "off"}}
        for partner in partners:
            partner["publicKey"] = public_text(coordinator_key(partner["name"]))
        partners[0] |= {
            "name": "clinic",
            "publicKey": public_text(read_site_key(folder / "clinic.key")),
        }
        (folder / "job.yaml").write_text(json.dumps(job))
        spec = load_job(folder / "job.yaml").spec
        offer = Offer.of(
            spec,
            spec.workers.sites[0],
            uid="0",
            name="study",
            coordinator_key=HUB.key,
        )
        clinic.set_policy(**yaml.safe_load((tmp_path / "site.yaml").read_text()))
        clinic.offer(offer.model_copy(update=changes))
        return site("jobs", "--state-dir", str(clinic.state_dir))[1]

    with closing(SteppedSite(folder)) as clinic:
        yield offered


def test_a_job_is_listed_with_the_verdict_of_the_policy(offered, tmp_path):
    said = offered()
    assert said.splitlines()[0] == "study: waiting (nobody has approved it yet)"
    assert "10 rounds, up to 1 epoch in each" in said
    (tmp_path / "job.yaml").write_text(JOB.replace("rounds: 10", "rounds: 11"))
    said = offered()
    assert "study: refused (round 11, at most 10 are allowed)" in said


def test_the_terms_say_whether_the_site_has_to_trust_the_organizer(offered, tmp_path):
    assert "approve only if you trust the organizer not to try" in offered()
    (tmp_path / "job.yaml").write_text(
        JOB.replace("rounds: 10", "rounds: 10, privacy: {epsilon: 3}")
    )
    said = offered()
    assert "protected against any organizer, within this budget" in said
    assert "trust" not in said


@pytest.mark.integration
@pytest.mark.parametrize(
    ("slots", "workers", "members", "per_round", "said"),
    [
        pytest.param(
            [1] * 6,
            6,
            "all",
            3,
            "refused (each round adds up only 3 of 6 workers",
            id="all, sampled",
        ),
        pytest.param(
            [2] * 4,
            10,
            None,
            5,
            "refused (each round adds up only 5 of 10 workers",
            id="few sites, sampled",
        ),
        pytest.param(
            [1, 20, 20, 20],
            61,
            "all",
            61,
            "refused (the workers are added up in groups",
            id="a group lacks a site",
        ),
        pytest.param(
            [20] * 3, 60, "all", 60, "all 3 organizations", id="each group has every site"
        ),
        pytest.param([1] * 6, 6, "all", 6, "all 6 organizations", id="the sample is everyone"),
        pytest.param(
            [1] * 6,
            6,
            "quorum",
            3,
            "Sums of different samples can reveal this site's update",
            id="quorum, sampled",
        ),
    ],
)
def test_a_site_that_requires_all_members_refuses_partial_sums(
    offered, tmp_path, slots, workers, members, per_round, said
):
    ends = list(accumulate(slots))
    sites = [
        {"name": f"site-{end}", "indexes": f"{end - own}-{end - 1}"}
        for own, end in zip(slots, ends, strict=True)
    ]
    job = yaml.safe_load(JOB)
    job["spec"] |= {
        "workers": {"replicas": workers, "sites": sites},
        "quorum": {"percent": 100, "workersPerRound": per_round},
    }
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    (tmp_path / "site.yaml").write_text(
        POLICY + f"datasets: {{stays: {{members: {members}}}}}" if members else POLICY
    )
    output = offered()
    assert said in output
    assert output.startswith("study: refused") == said.startswith("refused")


def test_the_unit_runs_the_site_with_the_same_options(site, tmp_path):
    code, said = site("unit", "--state-dir", "state of 100%")
    assert code == 0
    assert (
        f"--key {tmp_path}/hospital-a.key --policy {tmp_path}/site.yaml --state-dir "
        f'"{tmp_path}/state of 100%%"' in said
    )
    assert {"MemoryMax=80%", "TasksMax=8192", "OOMPolicy=continue"} <= set(said.splitlines())
    if program := shutil.which("systemd-analyze"):
        (tmp_path / "fedcore-site.service").write_text(said)
        checked = subprocess.run(
            [program, "verify", tmp_path / "fedcore-site.service"],
            capture_output=True,
            text=True,
            timeout=HANG_SECONDS,
        )
        assert (checked.returncode, "fedcore-site.service" in checked.stderr) == (0, False), (
            checked.stderr
        )


def test_the_unit_keeps_proxies_and_paths_and_hides_passwords(site, tmp_path, monkeypatch):
    given = {
        "https_proxy": 'http://me:pa$s"w%40rd@proxy:3128',
        "HTTP_PROXY": "http://proxy:3128",
        "no_proxy": "a, b",
        "PYTHONPATH": "code:/it's 100%/$HOME",
        "FEDCORE_DATA": "data",
        "SSL_CERT_FILE": "/a\nExecStartPre=/b",
        "AWS_SECRET_ACCESS_KEY": "unrelated",
    }
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    code, said = site("unit")
    secrets = tmp_path / "site/private/fedcore-site.env"
    assert code == 0
    assert set(said.splitlines()) >= {
        "Environment=HTTP_PROXY=http://proxy:3128",
        'Environment="no_proxy=a, b"',
        f'Environment="PYTHONPATH={tmp_path}/code:/it\'s 100%%/$HOME"',
        f"Environment=FEDCORE_DATA={tmp_path}/data",
        'Environment="SSL_CERT_FILE=/a\\x0aExecStartPre=/b"',
        f"EnvironmentFile={secrets}",
    }
    assert not any(secret in said for secret in ("me:pa", "unrelated"))
    assert 'https_proxy="http://me:pa\\$s\\"w%40rd@proxy:3128"' in secrets.read_text().splitlines()
    assert secrets.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["run", "--key", "other.key"], "other.key: No such file"),
        (["run", "--policy", "job.yaml"], "job.yaml:1: apiVersion: Extra inputs are not permitted"),
        (["jobs"], "start fedcore site run"),
        (["approve", "study"], "start fedcore site run"),
    ],
)
def test_mistakes_are_named(site, words, message):
    code, said = site(*words)
    assert code == 2
    assert message in said


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ("https://", "", 'invalid address "fl.example.org"'),
        ("https://", "http://", "anyone on the network path could read"),
        (HUB.key, "ssh-rsa", "is not a public key"),
    ],
)
def test_mistakes_in_a_hub_are_named(site, tmp_path, right, wrong, message):
    (tmp_path / "site.yaml").write_text(POLICY.replace(right, wrong))
    assert message in site("unit")[1]


def test_with_several_hubs_a_dataset_is_offered_to_those_that_are_named(site, tmp_path):
    hubs = [
        {"url": url, "key": public_text(coordinator_key(url)), "datasets": []}
        for url in ("https://a", "https://b")
    ]
    (tmp_path / "site.yaml").write_text(json.dumps({"hubs": hubs}))
    assert "pass --hub" in site("add-dataset", "scans", ".")[1]
    site("add-dataset", "scans", ".", "--hub", "https://b")
    assert [hub.datasets for hub in SitePolicy.read(tmp_path / "site.yaml").hubs] == [
        (),
        ("scans",),
    ]


def test_a_folder_with_two_keys_needs_a_name(site, tmp_path):
    create_site_key(tmp_path / "hospital-b.key")
    code, said = site("unit")
    assert code == 2
    assert "has 2 NAME.key files" in said


TREES = {"target": "ill", "objective": "binary", "features": "age"}
CURVES = {
    "formula": "Surv(age, ill) ~ 1",
    "binWidth": "7",
    "maxTime": "70",
}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("analysis", "parameters", "warning"),
    [
        ("regression", {"model": "logistic", "formula": "ill ~ age"}, ""),
        ("curves", CURVES, "which may be 1"),
        ("boosting", TREES, "boosting reveals"),
    ],
)
def test_the_level_of_an_analysis_does_not_depend_on_its_declaration(
    offered, tmp_path, analysis, parameters, warning
):
    job, policy, task = (
        yaml.safe_load(JOB),
        yaml.safe_load(POLICY),
        {
            "entrypoint": BUILT_IN_ANALYSES[analysis].task,
            "parameters": parameters,
        },
    )
    job["spec"]["task"] = task | {"disclosure": "aggregate"}
    job["spec"]["study"] = {"codebook": {"variables": {"age": {}, "ill": {}}}}
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(job))
    (tmp_path / "site.yaml").write_text(yaml.safe_dump(policy))
    assert ("level detailed, but only aggregate is allowed" in offered()) == bool(warning)
    (tmp_path / "site.yaml").write_text(
        yaml.safe_dump(policy | {"datasets": {"stays": {"allow": "detailed"}}})
    )
    said = offered()
    assert (warning or "sums over all rows") in said
    assert f"disclosure   {'detailed' if warning else 'aggregate'} (built-in analysis)" in said
    assert "would count more than once" in offered(indexes=(0, 1))


@pytest.mark.integration
def test_a_dataset_is_checked_and_keeps_the_rules_that_are_not_given(site, tmp_path):
    (tmp_path / "stays.csv").write_text("1;63,5;-9\n2;44,0;200\n")
    table = [
        "stays",
        "stays.csv",
        *(
            f"--format={one}"
            for one in ("columns=[id, age, no]", "separator=;", "decimal=,", "missingIn={no: [-9]}")
        ),
    ]
    for words, message in [
        (["stays"], "needs a path"),
        (["stays", "other.csv"], "does not exist"),
        ([*table, "--person", "patient"], "no column patient; its columns: id, age, no"),
        ([*table, "--format", "colour=red"], "colour"),
        ([*table, "--format", "person=id"], "is not KEY=VALUE with a setting"),
        ([*table, "--allow", "all"], "allow: Input should be"),
    ]:
        code, said = site("add-dataset", *words)
        assert (code, message in said) == (2, True), said
        assert ((tmp_path / "site.yaml").read_text(), list(tmp_path.glob("*.format.yaml"))) == (
            POLICY,
            [],
        )
    assert (
        site("add-dataset", *table, "--person", "id", "--epsilon", "3")[0]
        == site("add-dataset", "stays", "--min-count", "20")[0]
        == 0
    )
    assert read_table(tmp_path / "stays.csv").rows() == [(1, 63.5, None), (2, 44.0, 200)]
    dataset = SitePolicy.read(tmp_path / "site.yaml").datasets["stays"]
    assert (dataset.person, dataset.min_count, dataset.privacy.epsilon, dataset.privacy.unit) == (
        "id",
        20,
        3,
        "patient",
    )
    assert (
        "the same data must have one set of rules" in site("add-dataset", "again", "stays.csv")[1]
    ), "or it would lose its budget"
    (tmp_path / "stays.csv").rename(tmp_path / "moved.csv")
    assert "would no longer apply" in site("add-dataset", "stays", "moved.csv")[1]
    assert (tmp_path / "site.yaml.old").read_text() == POLICY


def test_adding_a_dataset_says_which_columns_are_offered(site, tmp_path):
    # Only the person column may have leading zeros.
    (tmp_path / "stays.csv").write_text("id,age,ward\n007,63,a\n")
    assert (
        "offers the columns age, ward and withholds id"
        in site("add-dataset", "stays", "stays.csv", "--person", "id")[1]
    )
    assert (
        "offers the columns age and withholds id, ward"
        in site("add-dataset", "stays", "--columns", "age")[1]
    )


@pytest.mark.parametrize("path", ["export", "export/README.txt"])
def test_column_rules_need_a_dataset_of_only_tables(site, tmp_path, path):
    (tmp_path / "export").mkdir()
    (tmp_path / "export/stays.csv").write_text("id,age\n7,63\n")
    (tmp_path / "export/README.txt").touch()
    code, said = site("add-dataset", "stays", path, "--columns", "age")
    assert (code, "README.txt" in said) == (2, True)
    assert (tmp_path / "site.yaml").read_text() == POLICY
    assert site("add-dataset", "stays", path)[0] == 0


def test_code_from_the_hub_is_turned_on_and_off(site, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "bubblewrap is not installed" in site("allow-code", "Head of IT")[1]
    assert (site("allow-code")[0], SitePolicy.read(tmp_path / "site.yaml").code_reviewers) == (
        2,
        ("Head of IT",),
    )
    assert (
        site("allow-code", "--off")[0],
        SitePolicy.read(tmp_path / "site.yaml").code_reviewers,
    ) == (
        0,
        (),
    )


@pytest.mark.integration
def test_a_privacy_budget_stays_with_its_dataset(site, offered, tmp_path):
    for export in "old", "new":
        (tmp_path / export).mkdir()
    assert site("add-dataset", "scans", "old")[0] == 0
    assert offered().startswith("study: waiting")
    assert (
        site("add-dataset", "scans", "--epsilon", "3")[0]
        == site("add-dataset", "scans", "new")[0]
        == 0
    )
    assert "only noisy is allowed" in offered()
    assert "set privacy.unit" in site("add-dataset", "scans", "--person", "id")[1], (
        "what was spent on records says nothing about people"
    )


def test_a_link_target_has_to_exist_and_belongs_to_one_dataset(site, tmp_path):
    def link_targets():
        return SitePolicy.read(tmp_path / "site.yaml").datasets["mri"].link_targets

    for name in "images", "archive/ct":
        (tmp_path / name).mkdir(parents=True)
    assert site("add-dataset", "mri", "images", "--link-target=archive")[0] == 0
    assert site("add-dataset", "mri", "--link-target=gone")[0] == 2
    assert site("add-dataset", "ct", "archive/ct")[0] == 2
    assert site("add-dataset", "mri", "--min-count=20")[0] == 0
    assert link_targets() == (tmp_path / "archive",)
    site("add-dataset", "mri", "--link-target=")
    assert link_targets() == ()
