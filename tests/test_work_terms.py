"""Every one of the `WorkTerms` arrives wherever a job's code runs."""

import re
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from fedcore.client.errors import WorkerExitError
from fedcore.client.options import WorkerOptions
from fedcore.client.task_runner import TaskRunner
from fedcore.engine.features.algorithm_terms import algorithm_fields
from fedcore.engine.welcome import make_welcome
from fedcore.integrations.scripts.export.run import ExportError, export_script
from fedcore.protocol.work_terms import WorkTerms
from fedcore.spec import Spec
from fedcore.worker.contract import find_breach
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.trial import try_task
from support.programs import program
from support.waiting import eventually
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, nest

VALUES = {"workload.steps": 3, "workload.proximalMu": 0.25}
"""A value other than the default for each field of the job that is a term."""
JOB = {"rounds": 2, "workers.replicas": 1} | VALUES
TASK = {"task.entrypoint": "terms_task:Task"}
SCRIPT = {"task.script": {"path": "terms_script.py"}}

# Both print their terms, since a sandbox lets nothing else out. No log has to escape hex digits.
_TASK = """
import numpy as np
from fedcore.tasks import Evaluated, Trained

class Task:
    counts_steps = adds_proximal_term = True

    def __init__(self, context):
        role = "baseline" if context.is_baseline else "trainer"
        role = "evaluator" if context.evaluate_only else role
        print(f"{role} has {context.terms.model_dump_json().encode().hex()}", flush=True)

    def samples(self):
        return 40

    def eval_samples(self):
        return 40

    def initial_weights(self, seed):
        return {"w": np.zeros(2)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 40)

    def evaluate(self, weights):
        return Evaluated(40, {"loss": 1.0})
"""
_SCRIPT = """
from fedcore.integrations.scripts.script_side.link import current_job

print(f"trainer has {current_job().terms.model_dump_json().encode().hex()}", flush=True)
"""


def make_spec(job):
    return Spec.model_validate(nest(job))


def in_a_job(job, folder, changes=None):
    (folder / "job").mkdir()
    record = run_job(Scenario(0, job | (changes or {}), Faults()), folder / "job")
    assert record.summary["phase"] == "Succeeded"


def in_the_trial_of_validate(job, folder):
    try_task(make_spec(job), folder, None)


def in_an_export(job, folder):
    save_file({"w": np.zeros(2)}, folder / "model.safetensors")
    with suppress(ExportError):  # the script has no loop
        export_script(make_spec(job), folder, folder / "model.safetensors", None, folder / "out")


def in_a_worker(job, folder, isolate=None):
    spec = make_spec(job)
    entrypoint = spec.task.worker_entrypoint
    state_dir = folder.with_name("site") / "state"
    state_dir.mkdir(parents=True)
    options = WorkerOptions(coordinator="http://localhost", entrypoint=entrypoint, job_dir=folder)
    create_task = import_entrypoint(options) if isolate is None else partial(isolate, entrypoint)
    with suppress(WorkerExitError):  # the script has no loop
        TaskRunner(create_task, make_welcome(spec, "run"), options, state_dir)


def in_a_sandbox(job, folder, launcher=None):
    from fedcore_studies.sandbox.settings import SandboxSettings
    from fedcore_studies.sandbox.start import start_task

    def isolate(entrypoint, context):
        return start_task(entrypoint, SandboxSettings(), [], context, launcher=launcher)

    program("bwrap")
    in_a_worker(job, folder, isolate)


def behind_a_launcher(job, folder):
    from fedcore_studies.sandbox.settings import JobLauncher

    launcher = JobLauncher(
        command=("env",),
        idle_seconds=1000,
        site_dir=folder.with_name("site"),
        shared_dir=folder.with_name("shared"),
    )
    in_a_sandbox(job, folder, launcher)


def in_the_trial_of_a_site(job, folder):
    from fedcore_studies.federation.offers import Offer
    from fedcore_studies.federation.site.trial_process import try_offer
    from fedcore_studies.federation.site.trials import OFFER
    from fedcore_studies.federation.site.worker_policy import WorkerPolicy

    program("bwrap")
    spec = make_spec(job)
    offer = Offer.of(spec, None, uid="job", name="job", coordinator_key="")
    policy = {
        "datasets": {"records": {"allow": "detailed"}},
        "limits": {"rounds": spec.rounds, "epochs": spec.workload.epochs},
        "approved": {"settings": offer.settings, "replicas": 1, "sandbox": {}},
    }
    trial = folder.with_name("trial")
    trial.mkdir()
    (trial / OFFER).write_text(offer.model_dump_json())
    (trial / "policy.json").write_text(WorkerPolicy.model_validate(policy).model_dump_json())
    try_offer(trial, folder.with_name("site"), folder)


def place(run, code, role="trainer", *, name="", marks=()):
    kind = "task" if code is TASK else "script"
    return pytest.param(run, code, role, id=f"{kind} {name or run.__name__}", marks=marks)


_LONG = [pytest.mark.long]
_AT_A_SITE = [pytest.mark.long, pytest.mark.studies, pytest.mark.linux]
_SIMULATED = {"simulation.clients": 2}
_EVALUATOR = {"workers.replicas": 2, "workers.evaluators": 1}
_BASELINES = {"evaluation.baselines": True}
PLACES = [
    place(in_a_job, TASK),
    place(partial(in_a_job, changes=_SIMULATED), TASK, name="in a simulation"),
    place(partial(in_a_job, changes=_EVALUATOR), TASK, "evaluator", name="at an evaluator"),
    place(partial(in_a_job, changes=_BASELINES), TASK, "baseline", name="in a baseline"),
    place(in_a_worker, SCRIPT, marks=_LONG),
    place(in_an_export, SCRIPT, marks=[*_LONG, pytest.mark.linux]),
    *(place(in_the_trial_of_validate, code, marks=_LONG) for code in (TASK, SCRIPT)),
    *(
        place(run, code, marks=_AT_A_SITE)
        for run in (in_a_sandbox, behind_a_launcher, in_the_trial_of_a_site)
        for code in (TASK, SCRIPT)
    ),
]


@pytest.mark.parametrize(("run", "code", "role"), PLACES)
def test_every_term_arrives(run, code, role, tmp_path, monkeypatch, capfd):
    folder = tmp_path / "project"
    folder.mkdir()
    Path(folder, "terms_task.py").write_text(_TASK)
    Path(folder, "terms_script.py").write_text(_SCRIPT)
    monkeypatch.syspath_prepend(folder)
    expected = make_spec(JOB | code).work_terms
    if role == "baseline":  # FedProx would only slow down a model that is trained in one place
        expected = expected.model_copy(update={"proximal_mu": 0.0})

    run(JOB | code, folder)

    output = []
    eventually(lambda: output.extend(capfd.readouterr()) or f"{role} has " in "".join(output))
    for text in re.findall(f"{role} has (\\w*)", "".join(output)):
        assert WorkTerms.model_validate_json(bytes.fromhex(text)) == expected


def test_the_values_leave_no_term_at_its_default():
    terms = make_spec(JOB | SCRIPT).work_terms
    assert terms.model_dump(exclude_defaults=True).keys() == WorkTerms.model_fields.keys()
    assert (terms.total_epochs, terms.total_steps) == (None, 6)


def test_a_term_at_its_default_is_neither_sent_nor_signed():
    assert WorkTerms().to_wire() == {}


@pytest.mark.parametrize("field", VALUES)
def test_a_coordinator_cannot_add_or_remove_a_term(field):
    job = {"rounds": 2, "workers.replicas": 1} | TASK
    without, with_term = (
        make_welcome(make_spec(job | more), "run") for more in ({}, {field: VALUES[field]})
    )
    assert find_breach(without, with_term)
    assert find_breach(with_term, without)


def test_a_worker_in_another_language_has_to_know_every_term():
    assert algorithm_fields(make_spec(JOB | SCRIPT)) == list(VALUES)
