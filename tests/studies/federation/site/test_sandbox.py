"""What a site does if its sandbox works, does not work, or is turned off."""

import os
import shlex

import pytest

from fedcore.client.exit_status import PublicCause
from fedcore.shipping.archive import pack_files
from fedcore.spec import StudySpec
from fedcore_studies.federation.offers import DELIVERING
from fedcore_studies.federation.site.worker_policy import WorkerPolicy
from support.programs import program
from tests.studies.federation.site.test_consent import (
    REVIEWER,
    TASK,
    regression,
    review,
    site,  # noqa: F401 - a fixture
    with_archive,
)

# ruff: noqa: F811 - tests name that fixture


def offer_code(site, first_lines="", **fields):
    files = {"task.py": (first_lines + TASK).encode(), "schema.json": b'["age"]'}
    return site.offer(with_archive(site, pack_files(files)).model_copy(update=fields))


@pytest.fixture
def denied_namespaces(tmp_path, monkeypatch):
    """Start the real bubblewrap in a user namespace that allows no further ones."""
    script = 'echo 0 > /proc/sys/user/max_user_namespaces && exec "$0" "$@"'
    command = [program("unshare"), "--map-root-user", "sh", "-c", script, program("bwrap")]
    (tmp_path / "bwrap").write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    (tmp_path / "bwrap").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


def test_without_bubblewrap_only_built_in_analyses_run(site, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    site.set_policy(**site.rules, sandbox={})
    job = offer_code(site)
    assert job.state == "refused"
    assert "install bubblewrap" in job.why
    assert site.hub.report.refused == {"u": PublicCause.SANDBOX}

    site.offer(regression(uid="other"))
    site.approve()
    assert site.started == ["worker-0"]


@pytest.mark.integration
@pytest.mark.usefixtures("denied_namespaces")
def test_denied_namespaces_are_found_by_the_site_or_inside_its_launcher(site):
    site.set_policy(**site.rules, sandbox={})
    job = offer_code(site)
    assert job.state == "refused"
    assert "bwrap: " in job.why
    assert "allow this user to create user namespaces" in job.why

    site.set_policy(**site.rules, sandbox={}, launcher=site.launcher())
    assert "allow this user to create user namespaces" in site.look().why
    assert not site.started


@pytest.mark.integration
def test_people_can_decide_while_the_launcher_does_not_work(site):
    site.set_policy(**site.rules, launcher={"command": "absent --gpus=1", "folder": site.folder})
    assert "absent: No such file or directory; launcher.command" in offer_code(site).why
    assert site.look().told == PublicCause.LAUNCHER
    review(site)
    assert (list(site.approve().needs), site.started) == (["repair"], [])
    site.set_policy(**site.rules)
    site.look()
    assert site.started == ["worker-0"]


def test_a_review_does_not_outlast_the_sandbox(site, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.site.runner.find_sandbox_problem", lambda _: "")
    site.set_policy(**site.rules, sandbox={})
    shown = offer_code(site)
    assert "only in a sandbox" in dict(shown.verdict.terms)["sandbox"]
    assert "review" not in review(site).needs

    site.set_policy(**site.rules, sandbox={"enabled": False})
    assert "review" in site.look().needs
    with pytest.raises(ValueError, match="has changed since it was shown"):
        site.steward.review("study", shown.version, REVIEWER)
    assert "review" not in review(site).needs


@pytest.mark.integration
def test_new_settings_redo_a_failed_trial_and_restart_the_workers(site):
    program("bwrap")
    site.set_policy(**site.rules, sandbox={"diskGigabytes": 1e-9})
    offer_code(site)
    review(site)
    (error,) = site.approve().trial.errors
    assert "sandbox.diskGigabytes" in error.problem
    assert "change the limits" in error.remedy
    assert not site.steward.study(site.look().study_id).refusals

    site.set_policy(**site.rules, sandbox={})
    job = site.look()
    assert (site.started, site.signals) == (["worker-0"], [])
    site.set_policy(**site.rules, sandbox={"diskGigabytes": 1})
    site.look()
    assert job.id in site.signals


def test_code_is_not_tried_on_a_table_that_cannot_be_copied(site, tmp_path):
    (tmp_path / "stays.csv").write_text("name,age\nx,60\n")
    marker = tmp_path / "marker"
    offer_code(site, f"open({str(marker)!r}, 'w').close()")
    review(site)
    (error,) = site.approve().trial.errors
    assert "has no column id" in error.problem
    assert not marker.exists()


def test_code_that_only_fetches_its_model_gets_a_copy_too(site):
    site.offer(offer_code(site).offer.model_copy(update={"phase": DELIVERING}))
    review(site)
    folder = site.state_dir / site.approve().id
    policy = WorkerPolicy.read(folder / "policy.json")
    assert policy.datasets["stays"].path == folder / "data/stays.csv"


@pytest.mark.integration
def test_confined_code_loads_the_cohort_without_mapping_it_again(site):
    program("bwrap")
    site.set_policy(**site.rules, sandbox={})
    (site.folder / "stays.mapping.yaml").write_text("years: {column: age}\ndose: {absent: true}")
    codebook = {"variables": {"years": {}, "dose": {}}, "include": ["years > 50"]}
    code = f"""{TASK}
    def __init__(self, context):
        from fedcore_studies.analyses.cohort.loading import load_cohort
        from fedcore.spec.sections.codebook import Codebook
        cohort = load_cohort(context, Codebook(**{codebook}), "id")
        assert cohort.table["years"].min() > 50 and cohort.account.excluded == [0]
"""
    offer = with_archive(site, pack_files({"task.py": code.encode()}))
    site.offer(offer.model_copy(update={"study": StudySpec(codebook=codebook)}))
    review(site)
    trial = site.approve().trial
    assert trial.state == "passed", trial.errors


@pytest.mark.integration
def test_a_study_names_the_cached_models_that_its_code_sees(site, tmp_path, monkeypatch):
    program("bwrap")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
    for name in "models--public--bert", "models--clinic--notes":
        (tmp_path / "cache" / name).mkdir(parents=True)
    site.set_policy(**site.rules, sandbox={})
    check = 'import os; assert os.listdir(os.environ["HF_HUB_CACHE"]) == ["models--public--bert"]'
    offer = offer_code(site, f"{check}\n").offer
    study = StudySpec(pretrained_models=("public/bert", "public/absent"))
    shown = site.offer(offer.model_copy(update={"study": study}))
    assert dict(shown.verdict.terms)["pretrained"] == "public/bert, public/absent"

    review(site)
    trial = site.approve().trial
    assert trial.state == "passed", trial.errors
    (warning,) = [each for each in trial.warnings if "pretrained" in each.problem]
    assert "public/absent" in warning.problem


@pytest.mark.integration
def test_linked_images_stop_the_trial_until_the_steward_allows_their_folder(site, tmp_path):
    program("bwrap")
    images, archive = tmp_path / "images", tmp_path / "archive"
    for folder in images / "2025", archive:
        folder.mkdir(parents=True)
        (folder / "scan.img").touch()
    (images / "2026").symlink_to(archive)
    site.set_policy(**site.rules | {"datasets": {"mri": {"path": images}}}, sandbox={})
    offer_code(site, f"import glob; assert len(glob.glob('{images}/*/*.img')) == 2\n")
    review(site)
    job = site.approve()
    (error,) = job.trial.errors
    assert str(archive) in error.problem
    assert not site.started
    assert not site.steward.study(job.study_id).refusals
    assert str(archive) not in str(site.reports)

    dataset = {"path": images, "linkTargets": ["archive"]}
    site.set_policy(**site.rules | {"datasets": {"mri": dataset}}, sandbox={})
    site.look()
    assert (site.started, site.signals) == (["worker-0"], [])

    # A worker that runs does not keep a target that is no longer allowed.
    site.set_policy(**site.rules | {"datasets": {"mri": {"path": images}}}, sandbox={})
    site.look()
    assert job.id in site.signals


@pytest.mark.integration
@pytest.mark.parametrize("owner", ["stays", "mri"])
def test_code_with_a_frozen_table_sees_no_link_target(site, tmp_path, owner):
    program("bwrap")
    source = tmp_path / "shared/archive/source.csv"
    source.parent.mkdir(parents=True)
    source.touch()
    datasets = {"stays": {"path": "stays.csv"}, "mri": {"path": "images"}}
    datasets[owner]["linkTargets"] = [source.parent]
    site.set_policy(**site.rules | {"datasets": datasets}, sandbox={"read": ["shared"]})
    offer_code(site, f"import os; assert not os.path.exists('{source}')\n", dataset="stays")
    review(site)
    trial = site.approve().trial
    assert trial.state == "passed", trial.errors
