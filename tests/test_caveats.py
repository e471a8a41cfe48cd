"""Every kind of caveat reaches everybody who reads a result, unless its rule withholds it."""

import json
import shutil
from contextlib import closing
from unittest.mock import patch

import numpy as np
import pytest
import yaml

from fedcore.coordinator.result import ResultWriter
from fedcore.engine.inputs_and_effects import JobEnd
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.jobs.kubernetes.status_summary import summarize_status
from fedcore.jobs.sweep.plan import SweepRun
from fedcore.jobs.sweep.table import describe_run
from fedcore.protocol.caveats import ON_SPEED, RULES, CaveatKind, CaveatList, Release
from fedcore.protocol.events import WorkerWarned
from fedcore.protocol.messages import UpdateReport
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import EVENTS, JOB
from fedcore.reporting.advice import describe_speed
from fedcore.reporting.report_page import report_page
from fedcore.reporting.views.final_message import final_lines
from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.runs.account import CAVEAT_BYTES, for_status
from fedcore.runs.caveat_sentences import SENTENCES
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import read_events
from fedcore.spec import FederatedJob, Quorum
from fedcore.tasks import Evaluated, Trained
from fedcore.worker.allowlist import with_released_caveats
from support.messenger import Transcript
from tests.operator.controller.test_diagnosis import Run
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand

SECRET = "a value that is no tensor"
_MASKED = {"security.secureAggregation.mode": "required"}


class Task:
    """Notices the kinds that its parameter names."""

    def __init__(self, context):
        for kind in context.parameters["kinds"].split():
            context.caveats.add(CaveatKind(kind), "scale", SECRET)

    def samples(self):
        return 40

    def eval_samples(self):
        return 40

    def initial_weights(self, seed):
        return {"scale": np.zeros(2)}

    def train(self, weights, work):
        return Trained({"scale": weights["scale"] + 1}, 40)

    def evaluate(self, weights):
        return Evaluated(40, {"loss": 1.0})

    def finish(self, weights):
        pass


def run(folder, kinds, options=None):
    """Return the run directory of a job whose workers notice these kinds."""
    job = expand({"rounds": 1, "workers.replicas": 4} | (options or {}))
    job |= {"task.entrypoint": f"{__name__}:Task", "task.parameters": {"kinds": " ".join(kinds)}}
    policy = {
        "datasets": {"all": {"minCount": 1}},
        "reveal": {"metrics": ["loss"]},
        "limits": {"rounds": 1},
        "approved": {"parameters": job["task.parameters"]},
    }
    with patch("tests.reference.harness.site_policy", return_value=policy):
        assert run_job(Scenario(0, job, Faults()), folder).summary["phase"] == "Succeeded"
    return folder / "run"


def read_job(run_dir):
    return FederatedJob.model_validate(yaml.safe_load((run_dir / JOB).read_text()))


def read_termination_message(run_dir):
    with closing(EventLog(run_dir)) as log:
        end = JobEnd(Phase.SUCCEEDED, EndReason.COMPLETED, "", 0)
        ResultWriter(run_dir, log, run_dir / "message").write(end)
    return (run_dir / "message").read_text()


def show_everywhere(run_dir):
    """Return the text that each reader of the result gets."""
    summary = read_summary(run_dir)
    live = LiveState.begin(1, 4, Quorum())
    for event in read_events(run_dir / EVENTS):
        live.feed(event)
    cluster = Run().train()
    status = cluster.end(**json.loads(read_termination_message(run_dir)))
    from_status = summarize_status(take_snapshot(cluster.cluster.job), cluster.cluster.now)
    sweep_run = SweepRun("setting", 0, read_job(run_dir), (), "", run_dir)
    return {
        "the live view": " ".join(live.remarks()),
        "the last message": " ".join(final_lines(summary, [])),
        "the report": " ".join(report_page(summary, read_history(run_dir), {}).notes),
        "a sweep": describe_run(sweep_run, summary)["warnings"],
        "kubectl describe": " ".join(caveat.message for caveat in status.summary.caveats),
        "why on a cluster": " ".join(cluster.why().split()),
        "the last message on a cluster": " ".join(final_lines(from_status, [])),
    }


def ask_a_hub(run_dir):
    """Return what ``fedcore why`` says if the run is a job at a hub."""
    from fedcore_studies.federation.hub.directory import HubDirectory
    from fedcore_studies.federation.hub.jobs import HubJob, HubJobRequest, HubJobStatus
    from fedcore_studies.jobs.hub.backend import HubJobHandle

    hub = HubDirectory(run_dir.with_name("hub"))
    hub.create("https://localhost:8443", ["site-0"], run_dir.with_name("invitation"))
    job = HubJob(shutil.copytree(run_dir, hub.jobs / "random-1"))
    definition = read_job(run_dir).model_dump(mode="json", by_alias=True, exclude_unset=True)
    job.write_request(HubJobRequest(uid="uid", submitted=0, job=definition))
    job.write_status(HubJobStatus(phase="Succeeded"))
    return " ".join(remark.sentence for remark in HubJobHandle(job.path, Transcript()).explain())


@pytest.mark.integration
@pytest.mark.parametrize("kind", [kind for kind in CaveatKind if kind not in ON_SPEED])
@pytest.mark.parametrize("at_sites", [False, pytest.param(True, marks=pytest.mark.studies)])
def test_every_kind_reaches_every_reader_or_is_withheld_by_its_rule(kind, at_sites, tmp_path):
    run_dir = run(tmp_path, [kind], {"workers.sites": True} | _MASKED if at_sites else {})
    shown = show_everywhere(run_dir)
    sentences = describe_caveats(read_summary(run_dir))

    if at_sites:
        shown["why at a hub"] = ask_a_hub(run_dir)
        assert SECRET not in (run_dir / EVENTS).read_text()
    if at_sites and RULES[kind].release is Release.NEVER:
        assert not sentences
        assert not [*read_events(run_dir / EVENTS, WorkerWarned)]
        return
    assert ("site-1" if at_sites else "worker-1") in " ".join(sentences)
    for reader, text in shown.items():
        assert all(sentence.lower() in text.lower() for sentence in sentences), reader


@pytest.mark.parametrize("kind", sorted(ON_SPEED))
def test_what_only_costs_time_is_a_remark_on_speed(kind, tmp_path):
    run_dir = run(tmp_path, [kind])
    summary = read_summary(run_dir)
    assert not describe_caveats(summary)
    [sentence] = [sentence for sentence in describe_speed(summary) if "worker-1" in sentence]

    cluster = Run().train()
    status = cluster.end(**json.loads(read_termination_message(run_dir)))
    assert sentence.lower() in " ".join(cluster.why().lower().split())
    assert "worker-1" not in status.message
    from_status = summarize_status(take_snapshot(cluster.cluster.job), cluster.cluster.now)
    assert not describe_caveats(from_status)


def test_a_remark_on_speed_takes_no_room_from_a_caveat_in_the_status(tmp_path):
    summary = read_summary(run(tmp_path, [CaveatKind.FROZEN_BASE, CaveatKind.SAVED_LOCAL]))
    seen = {
        tuple(entry.kind for entry in for_status(summary, caveat_bytes=room).caveats)
        for room in range(0, CAVEAT_BYTES, 10)
    }
    assert seen == {("more",), ("saved_local",), ("saved_local", "frozen_base")}


def test_every_kind_has_a_sentence():
    assert SENTENCES.keys() == set(CaveatKind)


def test_a_worker_logs_what_it_withholds(tmp_path, capsys):
    run_dir = run(tmp_path, [CaveatKind.EVALUATED_PART], _MASKED)
    assert not read_summary(run_dir).caveats
    assert capsys.readouterr().err.count("the script of this worker evaluated fewer") == 4


def test_a_masked_worker_keeps_what_would_show_a_round_until_the_end(tmp_path):
    run_dir = run(tmp_path, [CaveatKind.IDLE_ROUND, CaveatKind.OTHER_ROWS], _MASKED)
    events = [getattr(event, "kind", event.event) for event in read_events(run_dir / EVENTS)]
    assert events.index("other_rows") < events.index("round_closed") < events.index("idle_round")


def test_a_simulation_passes_on_the_caveats_of_its_clients(tmp_path):
    run_dir = run(tmp_path, [CaveatKind.SAVED_LOCAL], {"simulation.clients": 6})
    assert len(read_summary(run_dir).caveats) == 4


def test_an_evaluator_passes_on_its_caveats(tmp_path):
    run_dir = run(tmp_path, [CaveatKind.EVALUATED_PART], {"workers.evaluators": 1})
    assert len(read_summary(run_dir).caveats) == 4 + 1


def test_client_level_privacy_publishes_none(tmp_path):
    run_dir = run(
        tmp_path, [CaveatKind.SAVED_LOCAL], {"privacy.unit": "client", "privacy.epsilon": 1}
    )
    assert not read_summary(run_dir).caveats


def test_a_status_counts_the_caveats_that_do_not_fit(tmp_path):
    run_dir = run(tmp_path, list(CaveatKind))
    text = read_termination_message(run_dir)
    *shown, last = json.loads(text)["summary"]["caveats"]
    sentences = describe_caveats(read_summary(run_dir))
    assert len(text) <= 4096
    assert [caveat["message"] for caveat in shown] == sentences[: len(shown)]
    assert f" {len(sentences) - len(shown)} more caveats" in last["message"]


def test_neither_the_order_nor_a_name_can_carry_anything_out_of_a_site():
    caveats = [
        {"kind": kind, "worker": SECRET, "values": [SECRET]}
        for kind in ("other_rows", "known_fault")
    ]
    reports = [UpdateReport(base="", caveats=order) for order in (caveats, caveats[::-1])]
    first, second = (with_released_caveats(report, is_over=True) for report in reports)
    assert first == second
    assert SECRET not in first.model_dump_json()


def test_the_kind_of_a_newer_worker_does_not_invalidate_its_report():
    report = UpdateReport.model_validate(
        {"base": "", "caveats": [{"kind": "new"}, {"kind": "unchanged"}]}
    )
    assert CaveatList(report.caveats).kinds == (CaveatKind.UNCHANGED,)
