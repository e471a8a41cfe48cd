"""Numbers, booleans and lists in a job file. tests/e2e/test_parameters.py adds the API server."""

import pytest

from fedcore.jobs.sweep.settings import parse_axis
from fedcore.spec.loading import InvalidJobError, dump_job, load_job

HEAD = """apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: job}
spec:
  rounds: 1
"""
WORKERS = "workers: {replicas: 1}"


@pytest.fixture
def load(tmp_path):
    def load(*lines, overrides=()):
        (tmp_path / "job.yaml").write_text(HEAD + "".join(f"  {line}\n" for line in lines))
        job = load_job(tmp_path / "job.yaml", overrides)
        (tmp_path / "stored.yaml").write_text(dump_job(job))
        assert load_job(tmp_path / "stored.yaml").spec.task == job.spec.task
        return job.spec

    return load


def task(parameters):
    return f"task: {{entrypoint: 'a:b', parameters: {parameters}}}"


def script(arguments):
    return f"task: {{script: {{path: train.py, args: {arguments}}}}}"


def test_parameters_become_canonical_text(load):
    spec = load(
        WORKERS,
        task("{lr: 1e-3, share: 1.0, augment: True, layers: [64, 32.0, a], id: '010'}"),
        "aggregation: {serverOptimizer: fedadam, parameters: {learningRate: 0.10}}",
    )
    assert spec.task.parameters == {
        "lr": "0.001",
        "share": "1",
        "augment": "true",
        "layers": '[64, 32, "a"]',
        "id": "010",
    }
    assert spec.aggregation.parameters == {"learningRate": "0.1"}


def test_arguments_and_variables_arrive_as_written(load):
    spec = load(
        "workers: {replicas: 1, env: [{name: THREADS, value: 4}]}",
        script("[--lr, 0.1, -5, true, '1.10']"),
    )
    assert spec.task.script.args == ("--lr", "0.1", "-5", "true", "1.10")
    assert spec.workers.env[0].value == "4"


@pytest.mark.parametrize("text", ["010", "no", "y", "OFF", "0x1F", "1_000", ".inf", "1" * 19])
@pytest.mark.parametrize("form", [task("{a: %s}"), task("{a: [1, %s]}"), script("[%s]")])
def test_a_spelling_that_kubectl_would_change_is_refused_with_its_quoted_form(load, form, text):
    with pytest.raises(InvalidJobError) as refusal:
        load(WORKERS, form % text)
    (problem,) = refusal.value.problems
    assert f'"{text}"' in problem.message
    load(WORKERS, form % f'"{text}"')


@pytest.mark.parametrize("text", ["1.10", "1.0", "1e-3", "True", "+1"])
def test_an_argument_must_keep_its_spelling(load, text):
    with pytest.raises(InvalidJobError, match="without quotes"):
        load(WORKERS, script(f"[{text}]"))


def test_a_name_that_kubectl_reads_as_a_boolean_is_refused(load):
    with pytest.raises(InvalidJobError, match='in quotes: "n"'):
        load(WORKERS, task("{n: 3}"))


@pytest.mark.parametrize("value", ["{b: 1}", "null", "[null]"])
def test_other_values_are_refused(load, value):
    with pytest.raises(InvalidJobError, match="allowed: a number, true, false, text"):
        load(WORKERS, task(f"{{a: {value}}}"))


def test_overrides_and_sweeps_take_the_same_values(load):
    whole = [("spec.task.parameters", "{lr: 0.1, layers: [1, 2]}")]
    assert load(WORKERS, task("{}"), overrides=whole).task.parameters == {
        "lr": "0.1",
        "layers": "[1, 2]",
    }
    settings = parse_axis("spec.task.parameters.layers=[64, 32],[8]")
    values = [load(WORKERS, task("{}"), overrides=one.assignments) for one in settings]
    assert [spec.task.parameters["layers"] for spec in values] == ["[64, 32]", "[8]"]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("aggregation: {algorithm: fedprox}", "set spec.workload.proximalMu"),
        ("aggregation: {algorithm: FedAdam}", "set spec.aggregation.serverOptimizer to fedadam"),
        ("aggregation: {algorithm: scaffold}", "set spec.strategy.entrypoint"),
        ("coordinator: {nodeSelector: {a: b}}", "spec.coordinator.template.spec.nodeSelector"),
        ("secureAggregation: true", 'mean "spec.security.secureAggregation"'),
        ("coordinator: {resources: {}}", "the container named coordinator"),
    ],
)
def test_a_setting_in_the_wrong_place_is_answered_with_the_right_one(load, line, advice):
    with pytest.raises(InvalidJobError, match=advice):
        load(WORKERS, task("{}"), line)
