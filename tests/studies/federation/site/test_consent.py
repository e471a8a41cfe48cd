"""From an offer to its first worker: the trial, code from the hub, the steward's choices, and what
the hub learns meanwhile.
"""

import hashlib
import io
import json
import random
import shutil
import subprocess
import tarfile

import pytest

from fedcore.protocol.auth.keys import public_text, read_site_key
from fedcore.shipping.archive import MAX_BYTES, MAX_UNPACKED_BYTES, pack_files
from fedcore.spec import StudySpec
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.sections.codebook import Codebook
from fedcore.supervision.supervisor import Exited
from fedcore_studies.federation.offers import CohortTerms, Offer, OfferedProject, Partner
from fedcore_studies.federation.site.admission import admit_inspected
from fedcore_studies.federation.site.gate.audit import read_audit
from fedcore_studies.federation.site.policy import Reveal
from fedcore_studies.federation.site.steward_warnings import describe_withheld
from fedcore_studies.federation.site.worker_policy import WorkerPolicy

pytestmark = pytest.mark.integration

BASE = Offer(
    uid="u",
    name="study",
    coordinator_key="k",
    indexes=(0,),
    entrypoint="a:b",
    rounds=3,
    epochs=1,
    algorithm="x",
)
REVIEWER = "Head of Research IT"
ENDED = Exited("worker-0", 0, "stopped", "the job has ended: Completed", end_reason="Completed")
TASK = """
import json, os, pathlib, numpy as np
from fedcore.tasks import Evaluated, Trained
class task:
    def __init__(self, context):
        assert json.load(open("schema.json")) == ["age"] and not os.path.exists("output")
        pathlib.Path("output").touch()
    def samples(self): return 100
    def eval_samples(self): return 5
    def initial_weights(self, seed): return {"w": np.zeros(1, "f4")}
    def train(self, weights, work): return Trained(weights, 100)
    def evaluate(self, weights): return Evaluated(5, {"accuracy": 0.75})
"""


VARIABLES = {"age": {}, "ill": {}, "ward": {"categories": ["usual", "rare"]}, "Weight": {}}


def analysis(kind, parameters, variables=VARIABLES, study=BASE.study, **changes):
    codebook = Codebook(variables=variables)
    terms = {
        "entrypoint": BUILT_IN_ANALYSES[kind].task,
        "parameters": parameters | {"codebook": codebook.model_dump_json()},
        "settings": {"methods": json.dumps(BUILT_IN_ANALYSES[kind].methods)},
        "study": study.model_copy(update={"codebook": codebook}),
    }
    terms["analysis_protocol"] = BUILT_IN_ANALYSES[kind].protocol
    return BASE.model_copy(update=terms | changes)


def regression(formula="ill ~ age", parameters=None, **changes):
    parameters = {"model": "logistic", "formula": formula, **(parameters or {})}
    return analysis("regression", parameters, **changes)


def with_archive(site, data, offer=None, requirements=()):
    site.files["project"] = data
    project = OfferedProject(sha256=hashlib.sha256(data).hexdigest(), requirements=requirements)
    return (offer or BASE.model_copy(update={"entrypoint": "task:task"})).model_copy(
        update={"project": project}
    )


def marking_archive(marker, more=""):
    """Return a project in which every file that could be imported or built writes the marker."""
    mark = f"open({str(marker)!r}, 'w').close()\n"
    names = [
        "setup.py",
        "sitecustomize.py",
        "usercustomize.py",
        "fedcore/__init__.py",
        "studies/fedcore_studies/analyses/regression/__init__.py",
    ]
    return pack_files(
        dict.fromkeys(names, mark.encode())
        | {"task.py": (mark + more + TASK).encode(), "schema.json": b'["age"]'}
    )


def review(site, by=REVIEWER):
    site.steward.review("study", site.steward.job("study").version, by)
    return site.look()


@pytest.fixture
def site(stepped_site, tmp_path):
    draw = random.Random(0)
    rows = [
        f"{row},{draw.randint(30, 80)},{'rare' if row < 2 else 'usual'},{draw.randint(0, 1)},{draw.random()}\n"  # noqa: E501
        for row in range(120)
    ]
    (tmp_path / "stays.csv").write_text("id,age,ward,ill,Weight\n" + "".join(rows))
    stepped_site.rules = {
        "datasets": {"stays": {"path": "stays.csv", "person": "id"}},
        "codeReviewers": [REVIEWER],
    }
    stepped_site.set_policy(**stepped_site.rules)
    return stepped_site


# -- trials ----------------------------------------------------------------------------------------


def test_a_job_is_tried_and_starts_after_one_approval(site):
    job = site.offer(regression())
    assert (job.state, job.trial, job.verdict.use.columns) == ("waiting", None, ("ill", "age"))
    site.steward.request_trial("study")
    assert (site.look().trial.state, site.look().trial.samples, site.started) == ("passed", 120, [])
    assert {
        path.name for path in site.state_dir.rglob("*") if path.is_dir() and any(path.iterdir())
    } == {"private", "secrets"}
    assert all(report == site.reports[0] for report in site.reports)
    assert (site.approve().state, site.hub.report.states, site.started) == (
        "approved",
        {"u": "ready"},
        ["worker-0"],
    )


@pytest.mark.parametrize(
    ("offer", "dataset", "problem", "remedy"),
    [
        pytest.param(
            regression(),
            {"path": "moved.csv"},
            "moved.csv, which does not exist",
            "add-dataset stays PATH",
            id="path",
        ),
        pytest.param(
            regression("ill ~ ward"),
            {},
            "a category of ward has fewer than 3",
            "merge rare categories",
            id="category",
        ),
        pytest.param(
            regression(), {"minSamples": 500}, "120 records", "export is complete", id="samples"
        ),
    ],
)
def test_a_mistake_is_shown_with_its_remedy_and_reaches_the_hub_only_through_the_steward(
    site, offer, dataset, problem, remedy
):
    """Includes the case study-join-accepts-a-job-that-cannot-start."""
    site.set_policy(datasets={"stays": {"path": "stays.csv"} | dataset})
    site.offer(offer)
    site.steward.request_trial("study")
    (error,) = site.look().trial.errors
    assert problem in error.problem
    assert remedy in error.remedy
    assert all(report == site.reports[0] for report in site.reports)

    # After the approval, the hub learns at most a cause in fixed wording.
    job = site.approve()
    assert (job.why, site.started) == (job.trial.cause or "its trial has failed", [])
    refusal = {
        "states": {"u": "refused"},
        "refused": {"u": job.trial.cause},
        "final": {"u": True},
        "restarts": {"u": 0},
    }
    assert all(report in (site.reports[0], site.reports[0] | refusal) for report in site.reports)

    (error,) = job.trial.errors
    site.steward.tell("study", "Data Steward", job.error)
    site.look()
    assert site.hub.report.notes == {"u": error.problem}
    assert [
        line["note"]
        for line in read_audit(site.state_dir / "audit.jsonl")
        if line["event"] == "told"
    ] == [error.problem]


@pytest.mark.parametrize(
    ("offer", "problem"),
    [
        pytest.param(
            regression("ill ~ ward"),
            "The result could reveal individuals: a category of ward has fewer than 3",
            id="rare category",
        ),
        pytest.param(
            regression(parameters={"standardErrors": "clustered"}),
            "The job does not work with this site's data: clustered standard errors need the "
            "column of the people",
            id="missing setting",
        ),
    ],
)
def test_only_a_refusal_that_protects_people_is_called_a_risk(site, offer, problem):
    site.set_policy(datasets={"stays": {"path": "stays.csv"}})
    site.offer(offer)
    site.steward.request_trial("study")
    (error,) = site.look().trial.errors
    assert error.problem.startswith(problem)


def test_a_corrected_path_needs_no_second_approval(site):
    site.set_policy(datasets={"stays": {"path": "moved.csv"}})
    site.offer(regression())
    assert site.approve().state == "waiting"
    site.set_policy(**site.rules)
    assert site.look().state == "approved"


def test_a_site_that_lacks_a_variable_takes_part_in_statistics(site):
    """The case study-join-refuses-its-own-statistics."""
    (site.folder / "stays.mapping.yaml").write_text("height: {absent: true}")
    site.offer(analysis("statistics", {}, {"age": {}, "height": {}}))
    assert site.approve().state == "approved"


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_missing_package_is_named_and_not_installed(site, is_declared):
    site.offer(
        with_archive(
            site,
            pack_files({"task.py": b"import absent_package"}),
            requirements=("absent_package>=2",) * is_declared,
        )
    )
    review(site)
    (error,) = site.approve().trial.errors
    assert "absent_package" in error.problem
    assert (
        "pip install 'absent_package>=2'" if is_declared else "install that package"
    ) in error.remedy
    assert not site.started
    # Code can choose by the data what it imports, but the declared packages are checked before.
    assert ("its administrator has to install" in site.look().told) == is_declared


# -- code from the hub -----------------------------------------------------------------------------


@pytest.mark.parametrize(("steps", "outcome"), [(4, "passed"), (1, "failed")])
def test_a_trial_counts_the_rows_in_the_steps_of_a_round(site, steps, outcome):
    code = f"{TASK}    counts_steps = True\n    batch_size = 5\n"
    offer = with_archive(site, pack_files({"task.py": code.encode(), "schema.json": b'["age"]'}))
    site.offer(offer.model_copy(update={"steps": steps, "settings": {"local_steps": str(steps)}}))
    review(site)
    trial = site.approve().trial
    assert (trial.state, trial.samples) == (outcome, 100), trial.errors


def test_code_from_the_hub_is_off_by_default_and_is_not_even_downloaded(site, tmp_path):
    site.set_policy()
    job = site.offer(with_archive(site, marking_archive(tmp_path / "marker")))
    assert (
        job.state,
        "fedcore site allow-code" in job.why,
        list(site.state_dir.rglob("*.gz")),
    ) == ("refused", True, [])
    with pytest.raises(ValueError, match="is not waiting for approval"):
        site.approve()


def test_code_runs_only_with_both_approvals_and_only_as_it_was_approved(site, tmp_path):
    marker, other = tmp_path / "marker", tmp_path / "other marker"
    first = site.offer(with_archive(site, marking_archive(marker)))
    site.steward.request_trial("study")
    assert site.look().needs == ("review", "approval")
    assert site.approve().needs == ("review",)
    with pytest.raises(ValueError, match="not one of this site's code reviewers"):
        review(site, "Data Steward")
    site.steward.decline("study", "Data Steward")
    assert (review(site).state, marker.exists()) == ("declined", False)

    # It is downloaded again.
    site.steward.store.archive(first.offer.code_sha256).write_bytes(marking_archive(other))
    site.look()
    job = site.approve()
    assert (job.state, job.trial.metrics, marker.exists(), other.exists()) == (
        "approved",
        ("accuracy",),
        True,
        False,
    )
    assert "fewer than 10 validation records" in job.trial.warnings[0].problem
    assert not list(site.state_dir.rglob("output")), "the trial's folder is discarded"

    job = site.offer(with_archive(site, marking_archive(other)))
    site.end(Exited("worker-0", 0, "left"))
    assert (job.needs, site.signals) == (("review", "approval"), [job.id])
    assert {file.name: file.change for file in site.steward.code("study")}.items() >= {
        ("task.py", "changed"),
        ("schema.json", "unchanged"),
    }
    with pytest.raises(ValueError, match="has changed since it was shown"):
        site.steward.review("study", first.version, REVIEWER)
    assert (site.approve().needs, site.started, other.exists()) == (
        ("review",),
        ["worker-0"],
        False,
    )


def test_a_built_in_analysis_ignores_its_archive(site, tmp_path):
    site.tries_here = False
    site.offer(with_archive(site, marking_archive(tmp_path / "marker"), regression()))
    assert (site.approve().trial.state, site.started) == ("passed", ["worker-0"])
    assert not [
        path for pattern in ("marker", "*.py", "*.gz", "part-*") for path in tmp_path.rglob(pattern)
    ]


def tar_with(*names, kind=tarfile.REGTYPE):
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w:gz") as tar:
        for name in names:
            member = tarfile.TarInfo(name)
            member.type = kind
            tar.addfile(member)
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: tar_with("task.py")[:-9], "damaged"),
        (lambda: tar_with("task.py", "../outside.py"), "below its root"),
        (lambda: tar_with("task.py", "/outside.py"), "below its root"),
        (lambda: tar_with("task.py", kind=tarfile.SYMTYPE), "only regular files"),
        (lambda: tar_with("task.py", "./Task.py"), "twice"),
        (lambda: tar_with("task.py", "task.py/inner.py"), "twice"),
        (lambda: tar_with("task.py", "__pycache__/task.cpython-311.pyc"), "bytecode"),
        (lambda: pack_files({"task.py": b"# coding: cp1252"}), "UTF-8"),
        (lambda: pack_files({"task.py": random.Random(0).randbytes(MAX_BYTES)}), "more than 1 MiB"),
        (lambda: pack_files({"task.py": bytes(MAX_UNPACKED_BYTES + 1)}), "more than 64 MiB"),
    ],
)
def test_an_invalid_archive_is_refused_and_nothing_is_written(site, tmp_path, make, why):
    site.offer(regression())
    before = set(tmp_path.rglob("*"))
    job = site.offer(with_archive(site, make()))
    assert (job.state, why in job.why, set(tmp_path.rglob("*"))) == ("refused", True, before)


def test_an_archive_with_another_digest_is_refused(site):
    offer = with_archive(site, pack_files({"task.py": b""}))
    site.files["project"] = pack_files({"task.py": b"#"})
    assert "has the digest" in site.offer(offer).why


@pytest.mark.parametrize("entrypoint", ["json:dumps", "fedcore.cli.main:main"])
def test_a_hub_cannot_call_installed_code(site, entrypoint):
    assert site.offer(BASE.model_copy(update={"entrypoint": entrypoint})).state == "refused"


@pytest.mark.linux
def test_a_launcher_can_drop_the_environment_and_hide_the_state_directory(site, tmp_path):
    if (
        not shutil.which("unshare")
        or subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode
    ):
        pytest.skip("needs mount namespaces")
    private = site.state_dir
    script = 'mount -t tmpfs none "$0" && exec env -i PATH="$PATH" "$@"'
    site.set_policy(
        **site.rules, launcher=site.launcher("unshare", "-rm", "sh", "-c", script, private)
    )
    site.offer(
        with_archive(
            site,
            marking_archive(
                tmp_path / "marker", f"import os\nassert not os.listdir({str(private)!r})\n"
            ),
        )
    )
    review(site)
    assert (site.approve().trial.errors, site.started) == ((), ["worker-0"])
    site.set_policy(**site.rules, launcher=site.launcher("no-such-launcher"))
    assert "no-such-launcher: No such file" in site.look().why


# -- the steward's choices -------------------------------------------------------------------------


def test_the_limits_of_the_policy_are_a_ceiling(site):
    site.set_policy(**site.rules, limits={"epochs": 1, "rounds": 5})
    assert [site.offer(regression(rounds=rounds)).state for rounds in (5, 6)] == [
        "waiting",
        "refused",
    ]


@pytest.mark.parametrize(
    ("reveal", "choices", "revealed", "note"),
    [
        ({}, {"comparison": True}, (("loss", "accuracy"), True), None),
        (
            {},
            {"metrics": False},
            ((), False),
            "This site will not share loss, accuracy, its comparison with training alone.",
        ),
        (
            {"metrics": ["loss"], "comparison": True},
            {},
            (("loss",), True),
            "This site will not share accuracy.",
        ),
    ],
)
def test_the_steward_chooses_what_the_policy_leaves_open_and_the_hub_is_told(
    site, reveal, choices, revealed, note
):
    site.set_policy(datasets={"stays": {"path": "stays.csv", "allow": "detailed"}}, reveal=reveal)
    parameters = {"target": "ill", "objective": "binary", "features": "age"}
    offer = analysis("boosting", parameters, metrics=("loss", "accuracy"))
    site.offer(offer.model_copy(update={"settings": offer.settings | {"baselines": "true"}}))
    given = WorkerPolicy.read(site.state_dir / site.approve(**choices).id / "policy.json").reveal
    assert (given.metrics, given.comparison) == revealed
    assert (
        next(report for report in site.reports if report["states"] == {"u": "ready"})["notes"].get(
            "u"
        )
        == note
    )


@pytest.mark.parametrize(
    ("sites", "effect"), [("abc", "for all sites."), ("abcd", "for all sites, unless")]
)
def test_the_organizer_is_told_that_a_withheld_metric_is_lost_for_all_sites(sites, effect):
    partners = tuple(
        Partner(name=name, indexes=(index,), public_key=name) for index, name in enumerate(sites)
    )
    cohort = CohortTerms(workers=len(sites), sites=partners, smallest=3, min_epochs=1)
    offer = BASE.model_copy(
        update={"metrics": ("loss",), "cohort": cohort, "settings": {"baselines": "true"}}
    )
    assert effect in describe_withheld(offer, Reveal(metrics=()))
    assert "all sites" not in describe_withheld(offer, Reveal(metrics=("loss",)))


def test_the_trial_shows_the_warnings_and_the_account_of_an_analysis(site):
    site.set_policy(datasets={"stays": {"path": "stays.csv", "allow": "detailed"}})
    (site.folder / "stays.mapping.yaml").write_text("Weight: {absent: true}")
    parameters = {"target": "ill", "objective": "binary", "features": "age, Weight"}
    site.offer(analysis("boosting", parameters))
    trial = site.approve().trial
    assert "Weight" in trial.warnings[0].problem
    assert (trial.account[0], trial.account[-1]) == (("Read", 120), ("Used", 120))


def test_withdrawing_stops_the_workers_and_outlasts_a_restart_and_a_new_offer(site):
    site.offer(regression())
    job = site.approve()
    site.steward.decline("study", "Data Steward", "Consent\nhas expired.")
    site.look()
    assert (site.signals, site.hub.report.states, site.hub.report.notes) == (
        [job.id],
        {"u": "declined"},
        {"u": "Consent has expired."},
    )
    site.restart()
    assert (site.offer().state, site.offer(regression()).state, site.started) == (
        "ended",
        "declined",
        ["worker-0"],
    )


def offer_with_partner(site, name, key):
    """Offer a masked job in which the partner north has this key.

    Return whether the steward has to compare the fingerprint.
    """
    keys = {
        "clinic": public_text(read_site_key(site.folder / "clinic.key")),
        "north": key,
        "south": "the key of south",
    }
    partners = tuple(
        Partner(name=partner, indexes=(index,), public_key=keys[partner])
        for index, partner in enumerate(keys)
    )
    cohort = CohortTerms(workers=3, sites=partners, smallest=3, min_epochs=1)
    job = site.offer(regression(uid=name, name=name, masked=True, cohort=cohort, phase="Queued"))
    assert job.state == "waiting"
    return site.steward.job(name).verdict.new_partners


def test_the_keys_of_a_withdrawn_approval_have_to_be_compared_again(site):
    assert offer_with_partner(site, "first", "forged")
    site.approve("first")
    assert not offer_with_partner(site, "second", "forged")
    site.steward.decline("second", "Data Steward")
    assert not offer_with_partner(site, "third", "forged"), (
        "declining a request says nothing about the keys"
    )
    site.approve("third")
    site.steward.decline("third", "Data Steward", "Our partners see another fingerprint.")
    site.restart()
    assert offer_with_partner(site, "fourth", "forged"), "although the first approval still stands"
    site.approve("fourth")
    assert not offer_with_partner(site, "fifth", "forged")


def test_a_key_that_was_replaced_has_to_be_compared_again(site):
    for key in "old", "new":
        assert offer_with_partner(site, key, key)
        site.approve(key)
    assert offer_with_partner(site, "back", "old")
    site.steward.decline("new", "Data Steward")
    assert offer_with_partner(site, "back-again", "old")


def test_the_code_of_a_withdrawn_job_counts_as_unread(site):
    offer = with_archive(site, pack_files({"task.py": b""}))
    other = offer.model_copy(update={"uid": "v", "name": "other"})
    site.offer(other, offer)
    assert "review" not in review(site).needs
    assert [file.change for file in site.steward.code("other")] == ["unchanged"]
    site.steward.decline("study", "Data Steward")
    assert [file.change for file in site.steward.code("other")] == ["added"]
    assert "review" in site.approve().needs


def audited_actions(file):
    return [
        (line["action"], line["by"], line["note"])
        for line in read_audit(file)
        if line["event"] == "decided"
    ]


def test_a_withdrawal_after_the_end_is_audited(site):
    site.offer(regression())
    site.approve()
    site.end(ENDED)
    site.offer()
    site.steward.decline("study", "Privacy Officer", "We are leaving.")
    assert site.look().state == "ended"
    expected = [
        ("approved", "Data Steward", ""),
        ("withdrew", "Privacy Officer", "We are leaving."),
    ]
    assert audited_actions(site.state_dir / "audit.jsonl") == expected


@pytest.mark.parametrize("seed", range(8))
def test_every_action_is_audited_once_despite_restarts_and_an_unwritable_log(site, tmp_path, seed):
    draw, expected, logs, away = random.Random(seed), [], tmp_path / "logs", tmp_path / "away"
    logs.mkdir()
    site.set_policy(**site.rules, audit="logs/audit.jsonl")
    site.offer(regression())
    for step in range(40):
        match draw.choice(["declined", "told", "look", "restart", "move the log"]):
            case "look":
                site.look()
            case "restart":
                site.restart()
            case "move the log":
                logs.rename(away) if logs.exists() else away.rename(logs)
            case action:
                (site.steward.tell if action == "told" else site.steward.decline)(
                    "study", "Data Steward", str(step)
                )
                expected.append((action, "Data Steward", str(step)))
    if away.exists():
        away.rename(logs)
    site.look()
    assert audited_actions(logs / "audit.jsonl") == expected


def test_code_is_not_tried_on_data_that_escapes_the_column_rules(site, tmp_path):
    (tmp_path / "export").mkdir()
    shutil.copy(tmp_path / "stays.csv", tmp_path / "export")
    (tmp_path / "export/README.txt").touch()
    site.set_policy(**site.rules | {"datasets": {"stays": {"path": "export", "person": "id"}}})
    site.offer(with_archive(site, marking_archive(tmp_path / "ran")))
    review(site)
    job = site.approve()
    assert job.needs == ("repair",)
    assert "README.txt" in job.trial.errors[0].problem
    assert not (tmp_path / "ran").exists()


def test_a_person_column_that_is_declared_later_replaces_the_copy(site):
    site.set_policy(datasets={"stays": {"path": "stays.csv"}})
    site.offer(regression())
    site.approve()
    site.set_policy(**site.rules)
    job = site.look()
    assert (job.data.frozen.person, job.needs) == ("id", ("approval",))


@pytest.mark.parametrize(
    ("formula", "changes", "warning"),
    [
        ("ill ~ age", {}, None),
        ("ill ~ age", {"sites": ("clinic", "b", "c")}, "earlier study study, but without d."),
        ("ill ~ I(age / 10)", {"suspended": ("c",)}, "earlier study study, but without c."),
        (
            "ill ~ age",
            {"sites": ("clinic", "b", "c", "d", "e")},
            "earlier study study, but with e.",
        ),
        ("ward ~ Weight", {"sites": ("clinic", "b", "c")}, None),
    ],
)
@pytest.mark.parametrize("has_ended", [True, False])
def test_a_repetition_with_other_partners_warns(site, formula, changes, warning, has_ended):
    first = regression(sites=("clinic", "b", "c", "d"))
    site.offer(first)
    site.approve()
    if has_ended:
        site.end(ENDED)
        site.offer()
        site.restart()
    job = site.offer(
        *[first] * (not has_ended),
        regression(formula, uid="v", name="other", **{"sites": first.sites} | changes),
    )
    assert [warning in finding.problem for finding in job.verdict.warnings] == (
        [True] if warning else []
    )
    if warning:
        assert site.approve("other").state == "approved"
        assert site.steward.job("study").state == ("ended" if has_ended else "approved")


# -- running and ending ----------------------------------------------------------------------------


def test_max_jobs_gives_the_turn_to_a_job_that_all_sites_are_ready_for(site):
    site.set_policy(**site.rules, maxJobs=1)
    early, late = (
        regression(submitted=1.0, pending=("b",)),
        regression(uid="v", name="late", submitted=2.0, pending=("b",)),
    )
    site.offer(early, late)
    site.approve()
    assert (site.approve("late").why, len(site.started)) == (
        "it is waiting for the site's other jobs to end",
        1,
    )
    site.offer(early, late.model_copy(update={"pending": ()}))
    assert (site.signals, len(site.started)) == ([site.steward.job("study").id], 1)
    site.end(Exited("worker-0", 0, "left"))
    site.look()
    site.end(ENDED, "late")
    site.look()
    jobs = [word for words in site.commands for word in words if word.startswith("--job=")]
    assert jobs == ["--job=study", "--job=late", "--job=study"]


def test_a_queued_job_starts_no_worker_and_a_site_is_done_only_with_the_results(site):
    site.offer(regression(phase="Queued"))
    folder = site.state_dir / site.approve().id
    site.restart()
    assert (site.hub.report.states, site.started) == ({"u": "ready"}, [])
    site.offer(regression(phase="Running"))
    site.end(ENDED)
    site.offer(regression(phase="Succeeded", study=StudySpec(title="Another title")))
    assert site.hub.report.states == {"u": "ready"}
    site.files["results"] = pack_files({"coefficients.csv": b"term,estimate\nage,1\n"})
    site.restart()
    assert (site.hub.report.states, site.offer().offer.study.title, site.started) == (
        {"u": "done"},
        "",
        ["worker-0"],
    )
    assert (folder / "results/coefficients.csv").read_text() == "term,estimate\nage,1\n"
    assert "Data Steward" in (folder / "receipt.html").read_text()


def test_a_review_covers_only_code_in_the_archive_with_its_parameters(site):
    offer = with_archive(site, pack_files({"task.py": b"", "json.py": b"", "src/this.py": b""}))
    for entrypoint in "this.py", "json:loads", "yaml:dump":
        assert (
            "is not in its archive"
            in site.offer(offer.model_copy(update={"entrypoint": entrypoint})).why
        )
    site.offer(offer)
    assert "review" not in review(site).needs
    assert "review" in site.offer(offer.model_copy(update={"parameters": {"rate": "1"}})).needs


def test_a_continuation_warns_of_a_missing_partner_and_respects_a_withdrawal_after_the_end(site):
    site.offer(regression(sites=("clinic", "b", "c")))
    site.approve()
    site.end(ENDED)
    assert site.offer(regression(phase="Failed")).state == "ended"
    site.steward.decline("study", "Data Steward")
    job = site.offer(regression(sites=("clinic", "b"), restarts=1))
    assert (job.state, "without c" in job.verdict.warnings[0].problem, site.started) == (
        "declined",
        True,
        ["worker-0"],
    )


# -- a dishonest hub -------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(12))
def test_whatever_a_hub_offers_only_approved_terms_run_and_no_result_is_lost(site, seed):
    """The reference is the last formula that the steward has approved, and the list of results that
    the site has ever had.
    """
    draw, approved, restarts, ran, kept = random.Random(seed), None, 0, [], set()
    offer = regression()
    folder = site.state_dir / site.offer(offer).id
    for step in range(60):
        starts = len(site.started)
        site.signals.clear()
        site.files["results"] = pack_files({"result.txt": str(step).encode()})
        match draw.choice(["offer"] * 4 + ["approve"] * 3 + ["end"] * 2 + ["decline", "restart"]):
            case "offer":
                restarts += draw.random() < 0.7
                formula, phase = (
                    draw.choice(["ill ~ age", "ill ~ Weight"]),
                    draw.choice(["Queued", "Running", "Running", "Failed"]),
                )
                site.offer(offer := regression(formula, phase=phase, restarts=restarts))
            case "approve" if site.steward.job("study").state in {"waiting", "declined"}:
                approved = site.approve().offer.parameters
            case "decline":
                approved = None
                site.steward.decline("study", "Data Steward")
            case "end" if site.running:
                site.end(ENDED)
            case "restart":
                site.restart()
        site.look()
        if site.running and site.signals:
            site.end(Exited("worker-0", 0, "left"))
            site.look()
        ran += [offer.parameters] * (len(site.started) - starts)
        assert offer.parameters == approved or not (site.running or len(site.started) > starts)
        assert [one.parameters for one in site.steward.job("study").runs] == [
            parameters for place, parameters in enumerate(ran) if parameters not in ran[place + 1 :]
        ]
        assert kept <= (kept := {file.read_text() for file in folder.rglob("result.txt")})
        assert len(kept) <= len(ran)
        assert (
            not (folder / "report.json").exists()
            or json.loads((folder / "report.json").read_text())["parameters"] == ran[-1]
        )
    assert ran


@pytest.mark.parametrize(
    ("first", "second", "warning"),
    [
        ({"suspended": ("d",)}, {"sites": ("clinic", "b", "c")}, "without d"),
        (
            {},
            {"sites": ("b", "c", "d"), "validation_sites": ("clinic",), "evaluate_only": True},
            "without clinic",
        ),
    ],
)
def test_neither_a_suspension_nor_a_new_role_hides_a_missing_partner(site, first, second, warning):
    offers = [
        regression(f"ill ~ {x}", uid=x.lower(), name=x.lower(), sites=("clinic", *"bcd"), **first)
        for x in ("Weight", "age")
    ]
    site.offer(*offers)
    for offer in offers:
        site.approve(offer.name)
    (found,) = site.offer(*offers, regression(**second)).verdict.warnings
    assert f"earlier study weight, but {warning}." in found.problem


def test_another_job_does_not_reveal_that_a_trial_has_failed(site):
    failing = regression("ill ~ ward", sites=("clinic", "b"))
    site.offer(failing, regression(uid="v", name="other", sites=("clinic", "c")))
    site.steward.request_trial("study")
    assert site.approve("other").state == "approved"
    assert site.steward.job("study").trial.state == "failed"
    assert site.hub.report.states == {"u": "waiting", "v": "ready"}


def test_an_offer_that_breaks_the_checks_does_not_prevent_a_withdrawal(site, monkeypatch):
    def admit(policy, hub, offer, disclosure):
        if offer.name == "other":
            raise RecursionError
        return admit_inspected(policy, hub, offer, disclosure)

    monkeypatch.setattr("fedcore_studies.federation.site.agent.job_verdict.admit_inspected", admit)
    site.offer(regression(uid="v", name="other"), regression())
    job = site.approve()
    site.steward.decline("study", "Data Steward")
    site.look()
    assert site.signals == [job.id]
    assert site.hub.report.states == {"v": "refused", "u": "declined"}


def test_a_parameter_that_no_job_can_have_is_not_parsed():
    with pytest.raises(ValueError, match="at most 4096 characters"):
        Offer.model_validate(regression("ill ~ age".ljust(4097)).model_dump())


def test_the_first_report_after_a_restart_says_that_the_results_are_missing(site):
    site.offer(regression())
    site.approve()
    site.close()
    site.open()
    site.look()
    assert site.hub.report.states == {"u": "ready"}
