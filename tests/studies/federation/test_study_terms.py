"""The disclosure page gives each field of a job a class, and a site holds a job to that class."""

import re
from copy import deepcopy
from pathlib import Path

import pytest
from pydantic import ValidationError

from fedcore.coordinator.assembly import build_engine
from fedcore.engine.features.balancing import BalancingAdvice
from fedcore.protocol.work_terms import JOB_FIELDS, JobField, StudyClass
from fedcore.spec import Spec
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.disclosure_level import job_disclosure
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.agent.consent import runs_same_code
from fedcore_studies.federation.study_terms import find_excess

PAGE = Path(__file__).parents[3] / "docs/explanation/disclosure.md"
FIXED = "Fixed by the terms"
BY_SITE = "In need of `resultsBySite`"
HARMLESS = "Harmless"
DIGEST = "1" * 64
START = {"task.initialWeights": "start.safetensors", "task.initialWeightsSha256": DIGEST}
SERVER_RATE = {
    "aggregation.serverOptimizer": "fedavgm",
    "study.terms.serverOptimizer": "fedavgm",
    "aggregation.parameters": {"learningRate": "2"},
}
STATISTICS = {"task": {"analysis": "statistics", "dataset": "stays"}}
ALLOW_BY_SITE = {"study.terms.resultsBySite": True}


def slots(**indexes):
    return [{"name": name, "indexes": str(index)} for name, index in indexes.items()]


JOB = {
    "rounds": 2,
    "task": {"entrypoint": "task:task", "dataset": "stays", "parameters": {"lr": "0.1"}},
    "workers": {"replicas": 4, "sites": slots(a=0, b=1, c=2, d=3)},
    "study": {
        "codebook": {"variables": {"age": {}}},
        "terms": {
            "name": "heart",
            "dataset": "stays",
            "sites": list("abcd"),
            "kinds": ["code"],
            "arguments": {"lr": ["0.01..1"]},
            "jobs": 9,
            "until": "2999-01-01",
        },
    },
}
ATTEMPTS = {
    "workload.epochs": {"workload.epochs": 0.92},
    "workload.steps": {"workload.steps": 9, "study.terms.steps": 10},
    "workload.proximalMu": {"workload.proximalMu": 10},
    "seed": {"seed": 1},
    "task.initialWeights": {"task.initialWeights": "/start.safetensors"},
    "task.initialWeightsSha256": START | {"study.terms.initialWeightsSha256": "2" * 64},
    "aggregation.parameters": SERVER_RATE,
    "aggregation.serverOptimizer": {
        "aggregation.serverOptimizer": "fedyogi",
        "study.terms.serverOptimizer": "fedadam",
    },
    "transport.compression": {"transport.compression": True},
    "task.parameters": {"task.parameters.batch": "4"},
    "task.entrypoint": {"task.entrypoint": "task:other"},
    "task.script": {"task": {"script": {"path": "task.py"}, "dataset": "stays"}},
    "project": {"project": {"configMaps": ["code"], "sha256": DIGEST}},
    "task.analysis": STATISTICS,
    "task.dataset": {"task.dataset": "labs"},
    "task.disclosure": {"task.disclosure": "detailed"},
    "rounds": {"rounds": 51},
    "evaluation.metric": {"evaluation.metric": "rmse"},
    "evaluation.baselines": {"evaluation.baselines": True},
    "privacy": {"privacy.epsilon": 1, "study.terms.privacy": {"epsilon": 1, "unit": "patient"}},
    "task.stallSeconds": {"task.stallSeconds": 2},
    "workload.policy": {"workload.policy": "balanced"},
    "workload.minEpochs": {"workload": {"policy": "balanced", "minEpochs": 0.92}},
    "aggregation.weighting": {"aggregation.weighting": "equal"},
    "aggregation.clipNorm": {"aggregation.clipNorm": 1},
    "strategy": {"strategy.entrypoint": "fedcore.strategy:Scaffold"},
    "workers.sites": {"workers.sites": slots(b=0, a=1, c=2, d=3)},
    "workers.replicas": {
        "workers": {"replicas": 5, "sites": slots(a="0-1", b=2, c=3, d=4)},
        "study.terms.workersPerSite": 2,
    },
    "workers.evaluators": {"workers.evaluators": 1},
    "quorum.workersPerRound": {
        "quorum.workersPerRound": 3,
        "workers": {"replicas": 6, "sites": slots(a=0, b=1, c=2, d=3, e=4, f=5)},
        "study.terms.sites": list("abcdef"),
    },
    "security.secureAggregation.mode": {"security.secureAggregation.mode": "off"},
    "aggregation.algorithm": {
        "aggregation": {"algorithm": "trimmedmean", "parameters": {"group": "1", "trim": "0.4"}},
        "study.terms.arguments": {"aggregation.group": ["1"], "aggregation.trim": ["0.4"]},
        "security.secureAggregation.mode": "off",
    },
    "aggregation.maxNorm": {"aggregation.maxNorm": 1, "security.secureAggregation.mode": "off"},
}
"""For each field that is not harmless, changes of `JOB` that make use of it."""


def fields_of_class(heading):
    """Return the fields in the first column of the table below a heading of the page."""
    section = PAGE.read_text().partition(f"### {heading}\n")[2].partition("\n#")[0]
    first_cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    return re.findall("`(.*?)`", " ".join(first_cells))


def make_spec(changes):
    job = deepcopy(JOB)
    for path, value in changes.items():
        *parents, name = path.split(".")
        section = job
        for parent in parents:
            section = section.setdefault(parent, {})
        section[name] = deepcopy(value)
    return Spec.model_validate(job)


def make_offer(spec, site):
    project = spec.project and {"sha256": spec.project.sha256}
    return Offer.of(spec, site, uid="job", name="job", coordinator_key="", project=project)


def exceeded(changes):
    """Return the terms for which the first site refuses the changed job."""
    spec = make_spec(changes)
    site = spec.workers.sites[0]
    excess = find_excess(spec.study, make_offer(spec, site), job_disclosure(spec), site.name)
    return [difference.term for difference in excess]


def needs_review(changes):
    return not runs_same_code(make_offer(make_spec({}), None), make_offer(make_spec(changes), None))


def test_each_field_of_a_job_has_one_class():
    """For a new field, ask whether two jobs that differ only in it single out a site or rows."""
    classified = [*fields_of_class(FIXED), *fields_of_class(BY_SITE), *fields_of_class(HARMLESS)]
    schema = Spec.model_json_schema()

    def list_fields(section, prefix):
        for name, field in section["properties"].items():
            path = prefix + name
            reference = field.get("anyOf", [field])[0].get("$ref")
            # The class of a section covers all its fields.
            if reference is None or path in classified:
                yield path
            else:
                yield from list_fields(schema["$defs"][reference.rpartition("/")[2]], f"{path}.")

    assert sorted(classified) == sorted(list_fields(schema, ""))
    # A change of the study itself is an amendment; see site/agent/test_studies.py.
    assert {*ATTEMPTS, "study"} == {*fields_of_class(FIXED), *fields_of_class(BY_SITE)}


@pytest.mark.parametrize("field", sorted(set(fields_of_class(FIXED)) - {"study"}))
@pytest.mark.parametrize("terms", [{}, ALLOW_BY_SITE], ids=["pooled", "by-site"])
def test_a_fixed_field_does_not_change_without_a_person(field, terms):
    changes = ATTEMPTS[field] | terms
    assert exceeded(changes) or needs_review(changes)


@pytest.mark.parametrize("field", fields_of_class(BY_SITE))
def test_a_field_that_singles_out_a_site_needs_results_by_site(field):
    without_masks = {"study.terms.secureAggregation": False, "study.terms.members": "quorum"}
    assert exceeded(ATTEMPTS[field])
    assert not exceeded(ATTEMPTS[field] | ALLOW_BY_SITE | without_masks)


@pytest.mark.parametrize(
    ("job", "term", "value"),
    [
        ({"workload.epochs": 2}, "epochs", 2),
        ({"workload.steps": 10}, "steps", 10),
        ({"workload.proximalMu": 0.01}, "proximalMu", 0.01),
        ({"seed": 7}, "seed", 7),
        ({"aggregation.serverOptimizer": "fedadam"}, "serverOptimizer", "fedadam"),
        ({"transport.compression": True}, "compression", True),
        (START, "initialWeightsSha256", DIGEST),
    ],
)
def test_a_term_allows_its_value_and_not_the_default(job, term, value):
    terms = {f"study.terms.{term}": value}
    assert exceeded(job | terms) == []
    assert exceeded(job) == exceeded(terms) == [term]


def test_each_work_term_declares_the_class_that_the_page_gives_it():
    headings = {StudyClass.FIXED: FIXED, StudyClass.BY_SITE: BY_SITE, StudyClass.HARMLESS: HARMLESS}
    for field in JOB_FIELDS.values():
        path = "rounds" if field.path == "plannedEpochs" else field.path
        assert path in fields_of_class(headings[field.study_class])


@pytest.mark.parametrize(
    ("study_class", "pooled", "by_site"),
    [
        (StudyClass.FIXED, ["unlisted"], ["unlisted"]),
        (StudyClass.BY_SITE, ["resultsBySite"], []),
        (StudyClass.HARMLESS, [], []),
    ],
)
def test_a_site_enforces_the_class_of_a_work_term(monkeypatch, study_class, pooled, by_site):
    spec = make_spec({"workload.proximalMu": 0.5})
    site = spec.workers.sites[0]
    offer = make_offer(spec, site)
    disclosure = job_disclosure(spec)
    studies = [spec.study, make_spec(ALLOW_BY_SITE).study]
    monkeypatch.setitem(JOB_FIELDS, "proximal_mu", JobField("workload.unlisted", study_class))
    excess = [find_excess(study, offer, disclosure, site.name) for study in studies]
    assert [[found.term for found in each] for each in excess] == [pooled, by_site]


@pytest.mark.parametrize(
    ("name", "text"), [("label_smoothing", "0.1"), ("proximal_mu", '"much"'), ("local_steps", "0")]
)
def test_a_site_cannot_read_an_offer_with_an_unknown_or_invalid_term(name, text):
    fields = make_offer(make_spec({}), None).model_dump()
    fields["settings"][name] = text
    with pytest.raises(ValidationError) as refusal:
        Offer.model_validate(fields)
    assert refusal.value.errors()[0]["loc"] == ("settings", name)


def test_terms_cannot_have_both_steps_and_epochs():
    with pytest.raises(ValueError, match="steps replaces epochs"):
        make_spec({"study.terms.steps": 10, "study.terms.epochs": 2})


@pytest.mark.parametrize("rate", ["0.01", "0.3", "1"])
def test_a_search_over_learning_rates_needs_one_approval(rate):
    changes = {"task.parameters.lr": rate, "rounds": 20}
    assert not exceeded(changes)
    assert not needs_review(changes)


def test_the_review_of_a_script_covers_one_length_of_its_schedule():
    def offer(rounds, rate):
        changes = {
            "rounds": rounds,
            "task.script.args": ["--lr", rate],
            "study.terms.arguments": {"--lr": ["0.01..1"]},
        }
        return make_offer(make_spec(ATTEMPTS["task.script"] | changes), None)

    assert runs_same_code(offer(2, "0.1"), offer(2, "0.5"))
    assert not runs_same_code(offer(2, "0.1"), offer(1, "0.1"))


def test_the_terms_can_let_the_rate_of_the_server_vary():
    arguments = {"aggregation.learningRate": ["0.5..2"]}
    assert not exceeded(SERVER_RATE | {"study.terms.arguments": arguments})


def test_an_analysis_ignores_the_terms_of_training_but_keeps_its_strategy():
    analysis = STATISTICS | {"study.terms.kinds": ["statistics"], "study.terms.epochs": 0.5}
    assert exceeded(analysis) == []
    task = {"entrypoint": BUILT_IN_ANALYSES["statistics"].task, "dataset": "stays"}
    assert exceeded(analysis | {"task": task, "strategy.entrypoint": "own:Own"}) == [
        "resultsBySite"
    ]


@pytest.mark.parametrize("terms", [{}, ALLOW_BY_SITE])
def test_balancing_is_advised_only_if_the_terms_allow_it(terms):
    features = build_engine(make_spec(terms), "run", now=0).dispatcher.features
    is_advised = any(isinstance(feature, BalancingAdvice) for feature in features)
    is_allowed = not exceeded(terms | ATTEMPTS["workload.policy"])
    assert is_advised == is_allowed
