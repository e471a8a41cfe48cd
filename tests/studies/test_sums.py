"""What a site's gate lets into a sum, whatever the coordinator asks, and what the sites approve."""

import base64

import numpy as np
import pytest
from safetensors.numpy import load_file
from sklearn.impute import SimpleImputer

import fedcore
from fedcore.client.exit_status import PublicCause
from fedcore.jobs.errors import JobError
from fedcore.protocol.sums import Total, TotalRequest, add_packed, dump_totals, pack_values
from fedcore.shipping.archive import pack_files
from fedcore.spec import StudySpec
from support.federation import WarmFederation
from support.json_lines import read_json_lines
from support.local_federation import write_project
from support.programs import program
from tests.studies.federation.site.conftest import stepped_site  # noqa: F401 - a fixture
from tests.studies.federation.site.organizer import SECURE, Clinic, Organizer
from tests.studies.federation.site.test_consent import TASK, review, site, with_archive  # noqa: F401

# ruff: noqa: F811 - tests name those fixtures


class SummingOrganizer(Organizer):
    """It wants the values of each sum, and answers with a total that is `entry` throughout."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder, monkeypatch)
        self.sums = {"classes": [30, 10]}
        self.received = []
        self.entry = 0
        self.approved["sums"] = 3
        self.task = self._sum_and_create

    def _sum_and_create(self, calls):
        for name, values in self.sums.items():
            fedcore.sum_across_sites(name, values)
        return Clinic(calls)

    def call(self, method, params, **timeouts):
        if method != "fedcore.sum":
            return super().call(method, params, **timeouts)
        request = TotalRequest.model_validate(params[1])
        if not request.attempt:
            return {"attempt": 1, "wants_contribution": True}
        self.received.append(request.sum or base64.b64decode(request.values))
        values = (self.entry,) * request.layout.size
        total = Total(layout=request.layout, values=values, workers=("a",))
        return {"total": dump_totals([total])}


@pytest.fixture
def lead(tmp_path, monkeypatch):
    return SummingOrganizer(tmp_path, monkeypatch)


def test_a_repeated_sum_gets_the_stored_values_and_is_recorded_once(lead):
    lead.ask()
    lead.sums["classes"] = [31, 10]  # one more patient
    lead.ask()
    assert lead.received == [pack_values([30, 10])] * 2
    (line,) = lead.audit("contributed")
    assert (line["name"], line["values"], line["masked"]) == ("classes", [30, 10], False)


@pytest.mark.parametrize("terms", [{}, SECURE], ids=["plain", "masked"])
def test_stored_values_are_not_sent_again_after_another_earlier_total(lead, terms):
    lead.welcome |= terms
    lead.sums = {"mean": [30], "variance": [10]}
    lead.ask()
    lead.entry = 10**8
    lead.ask()
    assert len(lead.received) == 3
    assert "other earlier totals" in lead.audit("refused")[0]["problem"]


def test_stored_values_of_another_sum_stop_the_worker(lead):
    lead.sums = {"first": [30], "second": [10]}
    lead.ask()
    one, other = lead.folder.rglob("sum-*")
    one.write_bytes(other.read_bytes())
    lead.ask()
    assert (lead.status.cause, str(one) in lead.status.message) == (PublicCause.STATE, True)


@pytest.mark.parametrize("terms", [{}, SECURE], ids=["plain", "masked"])
@pytest.mark.parametrize("allowed", [0, 1])
def test_nothing_leaves_beyond_the_approval(lead, terms, allowed):
    lead.welcome |= terms
    lead.approved["sums"] = allowed
    lead.ask()
    assert (lead.received, lead.status.cause) == ([], PublicCause.SUMS)
    assert "study.sums" in lead.audit("refused")[0]["problem"]


def test_a_restart_does_not_renew_the_approval(lead):
    lead.ask()
    lead.sums = {"other": [1, 2]}
    lead.ask()
    assert (len(lead.received), lead.status.cause) == (1, PublicCause.SUMS)


def test_no_sum_follows_a_training(lead):
    sums, lead.sums = lead.sums, {}
    lead.ask(lead.order("train", 1))
    lead.sums = sums
    lead.ask()
    assert not lead.received
    assert "after training" in lead.audit("refused")[0]["problem"]


def test_an_evaluator_adds_nothing(lead):
    lead.welcome |= {"index": 3, "evaluator": 0}
    lead.ask(index=3)
    assert (lead.received, lead.status.exit_code) == ([], 2)


# -- minCount --------------------------------------------------------------------------------------

PEOPLE = [*range(90), *["often"] * 12]
LAB = [np.nan] * 90 + [4.21] * 12
FLAG = [0] * 90 + [1] * 12
FEW = [*range(15), *[np.nan] * 87]


def fit_at_site(lead, data, **people):
    """Return the counts and the totals that a site with `PEOPLE` sends for an imputer."""
    if data == "table":
        (lead.folder / data).write_text("id,age\n" + "".join(f"{one},50\n" for one in PEOPLE))
        data = (lead.folder / data).rename(lead.folder / "stays.csv")
    else:
        (data := lead.folder / data).mkdir()

    def fit_and_create(calls):
        rows = np.column_stack([range(102), LAB, FLAG, FEW])
        fedcore.fit_across_sites("imputer", SimpleImputer(), rows, **people)
        return Clinic(calls)

    lead.task, lead.approved["sums"] = fit_and_create, 8
    lead.dataset = {"path": str(data), "person": "id"}
    lead.ask()
    return [add_packed([packed], 8) for packed in lead.received]


@pytest.mark.parametrize("data", ["table", "images"])
def test_min_count_counts_people(lead, data):
    assert fit_at_site(lead, data, people=PEOPLE) == [[102, 0, 102, 15, 5151, 0, 0, 105]]


def test_without_people_a_site_assumes_those_with_the_most_rows(lead, capsys):
    # Nine people have 20 rows, so 15 values might be theirs.
    assert fit_at_site(lead, "table") == [[102, 0, 102, 0, 5151, 0, 0, 0]]
    assert "pass people" in capsys.readouterr().err


def test_without_people_a_site_that_cannot_count_them_refuses(lead):
    assert fit_at_site(lead, "images") == []
    assert "the person of each row" in lead.status.message


# -- the approval ----------------------------------------------------------------------------------


def test_a_single_job_asks_for_the_sums_of_its_code(tmp_path):
    federation = WarmFederation(tmp_path, ("a", "b", "c"))
    spec = {"task": {"script": {"path": "train.py"}}}
    file = write_project(tmp_path / "study", spec, {"train.py": SCRIPT})
    assert federation.add_job(file).read_request().parse().spec.study.sums == 10_000

    spec["study"] = {"purpose": "Try the hub.", "contact": "Study office", "sums": 0}
    with pytest.raises(JobError, match="sums: the code makes sums"):
        federation.add_job(write_project(tmp_path / "other", spec, {"train.py": SCRIPT}))


SUMMING_TASK = f"""{TASK}
    def __init__(self, context):
        import fedcore
        assert list(fedcore.sum_across_sites("classes", [3, 4])) == [3, 4]
"""


@pytest.mark.long
@pytest.mark.parametrize(("allowed", "problem"), [(0, "no sums"), (1, "at most 1"), (2, None)])
def test_the_trial_uses_the_sites_own_values_within_the_allowance(site, allowed, problem):
    offer = with_archive(site, pack_files({"task.py": SUMMING_TASK.encode()}))
    job = site.offer(offer.model_copy(update={"study": StudySpec(sums=allowed)}))
    assert ("all partners see the totals" in dict(job.verdict.terms).get("sums", "")) == (
        allowed > 0
    )
    review(site)
    errors = site.approve().trial.errors
    assert [problem in error.problem for error in errors] == ([True] if problem else [])


@pytest.mark.long
def test_the_trial_stops_code_that_would_send_labels(site):
    code = SUMMING_TASK.replace("[3, 4])", '{"porphyria": 1})')
    offer = with_archive(site, pack_files({"task.py": code.encode()}))
    site.offer(offer.model_copy(update={"study": StudySpec(sums=100)}))
    review(site)
    [error] = site.approve().trial.errors
    assert "fixed list" in error.problem


SCRIPT = """
import sys, numpy as np, fedcore
from sklearn.preprocessing import StandardScaler

rows = np.loadtxt(sys.argv[1], delimiter=",", skiprows=1)
scaler = fedcore.fit_across_sites("scaler", StandardScaler(), rows)
model = dict(mean=np.zeros(2), variance=np.zeros(2))
for epoch in fedcore.epochs(1, model, samples=len(rows)):
    model["mean"][:], model["variance"][:] = scaler.mean_, scaler.var_
"""


@pytest.mark.long
@pytest.mark.linux
def test_three_masked_and_confined_sites_approve_once(tmp_path):
    program("bwrap")
    federation = WarmFederation(tmp_path, sites := ("a", "b", "c"))
    spec = {"task": {"script": {"path": "train.py", "args": ["{data}"]}}}
    job = federation.add_job(write_project(tmp_path / "study", spec, {"train.py": SCRIPT}))
    try:
        federation.start_all()
        federation.approve_at(sites, job)
        assert federation.wait_for_end(job) == "Succeeded"
        model = load_file(next(federation.delivered("a", job).rglob("model.safetensors")))
    finally:
        federation.close()

    tables = [
        np.loadtxt(tmp_path / name / "table.csv", delimiter=",", skiprows=1) for name in sites
    ]
    np.testing.assert_allclose(model["mean"], np.concatenate(tables).mean(axis=0), 1e-6)
    np.testing.assert_allclose(model["variance"], np.concatenate(tables).var(axis=0), 1e-6)
    audit = read_json_lines(tmp_path / "a/site/audit.jsonl")
    masked = {line["name"]: line["masked"] for line in audit if line["event"] == "contributed"}
    assert masked == {"scaler mean": True, "scaler variance": True}
