"""How `why` words a status, and that no reason is without words and no command without a test.

What the operator writes into the status is tested in tests/operator/controller/test_diagnosis.py.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from fedcore._util.text import join_names
from fedcore.client.exit_status import ExitReason
from fedcore.jobs.kubernetes.status_summary import summarize_status
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import (
    ENDS,
    EXIT_CODES,
    JOB_PROBLEMS,
    PROCESS_PROBLEMS,
    AdvisedCommand,
    Remark,
    paragraphs,
)
from fedcore.runs.caveats import describe_caveats
from fedcore_operator.api.conditions import Reason
from fedcore_operator.controller.exit_causes import DISRUPTION_REASONS, OWN_LIMITS
from support.fedjob_objects import NOW, VALID, ago, job, later, problem, running, snapshot, why

ROOT = Path(__file__).parents[3]
POSSIBLE = {"reason": "Possible"}


def told(raw):
    return why(snapshot(raw), NOW)


def failed(reason, message="it is so", **status):
    status |= {"phase": "Failed", "reason": reason, "message": message}
    end = ("Failed", "True", reason, message)
    return job(VALID, end, startTime=ago(300), completionTime=ago(120), **status)


# -- no command without a scenario -----------------------------------------------------------------


def commands_in_texts(path):
    """Return what stands in backticks in the strings of a module, apart from its docstrings."""
    nodes = list(ast.walk(ast.parse((ROOT / path).read_text("utf-8"))))
    docstrings = [node.value for node in nodes if isinstance(node, ast.Expr)]
    texts = [
        ast.unparse(node)
        for node in nodes
        if isinstance(node, ast.Constant | ast.JoinedStr) and node not in docstrings
    ]
    return set(re.findall("`(.+?)`", "\n".join(texts)))


def test_every_advised_command_is_run_by_a_test():
    """A scenario takes its command from the output of `why` with `support.advice.advised`."""
    literal = commands_in_texts("fedcore/reporting/views/explanations.py")
    literal |= commands_in_texts("fedcore/jobs/kubernetes/explain.py")
    literal.remove("{command(*self.words, *arguments)}")  # `AdvisedCommand.advice`
    commands = {str(command) for command in AdvisedCommand} | set(map(repr, literal))

    with_scenario = set()
    for path in (ROOT / "tests").rglob("test_*.py"):
        source = path.read_text("utf-8")
        # Only a test with real processes can run a command.
        if "import advised" not in source or not re.search(r"mark\.(integration|e2e|long)", source):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "advised":
                with_scenario.add(ast.unparse(node.args[1]))
    assert with_scenario == commands


# -- no reason without words -----------------------------------------------------------------------


@pytest.mark.parametrize("reason", EndReason)
def test_every_end_has_words(reason):
    text = told(failed(reason))
    assert f"{ENDS[reason].meaning} ({reason}). It is so." in text
    is_fault = EXIT_CODE[reason] != 0 and reason is not EndReason.INTERRUPTED
    assert ("What to do: " in text) == is_fault


def test_no_end_is_explained_that_there_is_not():
    assert set(ENDS) == set(EndReason) == set(EXIT_CODE)


def test_every_reason_of_the_operator_that_can_be_a_problem_has_words():
    only_in_conditions = {
        *(Reason.VALID, Reason.VALID_NOT_DRY_RUN, Reason.CANNOT_CONTINUE, Reason.SUSPENDED),
        *(Reason.RESUMED, Reason.ADMITTED, Reason.READY, Reason.STARTING),
        *(Reason.ENOUGH, Reason.BELOW_QUORUM, Reason.NOT_STARTED),
    }
    assert set(Reason) - {*JOB_PROBLEMS, *PROCESS_PROBLEMS} == only_in_conditions
    assert set(JOB_PROBLEMS) <= set(Reason)


def test_every_end_of_an_attempt_has_words():
    others = ["Init:Error", "Init:OOMKilled", "OOMKilled", "Error", "Deleted", "Failed"]
    for reason in [*ExitReason, *DISRUPTION_REASONS, *OWN_LIMITS, *others]:
        text = told(running(problems=[problem(reason, "2", "so it was", exitCode=1, time=ago(40))]))
        meaning = PROCESS_PROBLEMS[reason].meaning
        cause = "exit code 1" if reason == meaning else f"{reason}, exit code 1: failure"
        assert f"worker-2 {meaning} ({cause}) 40 s ago: so it was." in text


@pytest.mark.parametrize("code", sorted(EXIT_CODES))
def test_exit_codes_have_words(code):
    text = told(running(problems=[problem("Error", "0", exitCode=code)]))
    assert f"exit code {code}: {EXIT_CODES[code]}" in text


@pytest.mark.parametrize("reason", EndReason)
def test_no_advice_is_given_twice(reason):
    problems = [problem(cause, "0") for cause in ("Error", "crashed", "InstallFailed")]
    problems.append(problem("Error", "coordinator"))
    text = told(failed(reason, problems=problems))
    assert text.count("--role worker") == text.count("--role coordinator") == 1


def test_advice_that_is_part_of_other_advice_is_given_too():
    remarks = [Remark("One", ("wait",)), Remark("Two?", ("do not wait", "wait"))]
    assert paragraphs(remarks) == "One. Two?\n\nWhat to do: Wait. Do not wait."


# -- what is said when -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("raw", "words"),
    [
        pytest.param(
            job(metadata={"creationTimestamp": ago(5)}),
            ["applied 5 s ago, and no operator has processed it yet"],
            id="just applied",
        ),
        pytest.param(
            job(), ["applied 100 s ago", "whether the operator is running"], id="no operator"
        ),
        pytest.param(
            job(metadata={"deletionTimestamp": ago(1)}), ["is being deleted"], id="deleted"
        ),
        pytest.param(
            job(VALID, phase="Pending", problems=[problem("InvalidJob", None, "spec.rounds: no")]),
            ["has not started. Its fields contradict each other (InvalidJob). spec.rounds: no"],
            id="not accepted",
        ),
        pytest.param(
            running(
                ("QuorumMet", "False", "BelowQuorum", "2 of 4 workers are ready"),
                phase="Degraded",
                problems=[problem("ImagePullFailed", "0-1", 'Back-off pulling "x:typo"')],
                deadline={"reason": "QuorumLost", "time": later(40)},
            ),
            [
                "is not making progress: 2 of 4 workers are ready",
                "worker-0 and worker-1 cannot pull the image (ImagePullFailed): Back-off pulling",
                "Unless it can train within 40 s, it fails with QuorumLost",
            ],
            id="image typo",
        ),
        pytest.param(running(phase="Starting"), ["without a time limit"], id="no deadline"),
        pytest.param(
            running(deadline={"reason": "DeadlineExceeded", "time": later(3600)}),
            ["another 1 h (activeDeadlineSeconds)"],
            id="deadline",
        ),
        pytest.param(
            running(
                progress={"round": 7, "metricDisplay": "f1 0.9", "late": 3, "observedTime": ago(90)}
            ),
            ["The latest model has f1 0.9", "round 7, 90 s ago", "3 updates arrived late"],
            id="a silent coordinator",
        ),
        pytest.param(
            running(
                workers={"restarts": 3, "disruptions": 1},
                problems=[problem("Restarting", "1", time=later(8))],
            ),
            [
                "3 worker restarts and 1 disruption",
                "worker-1 will be restarted (Restarting) in 8 s",
            ],
            id="restarts and disruptions",
        ),
        pytest.param(
            failed("QuorumUnreachable", resumption=POSSIBLE),
            [
                "Job mnist failed 2 min ago after 0 of 20 rounds",
                "logs mnist -n ns --role worker",
                "Continue the job: `kubectl fedjob resume mnist -n ns`",
            ],
            id="out of reach",
        ),
        pytest.param(
            failed("TaskFailed", resumption=POSSIBLE, spec={"project": {}}),
            ["`kubectl fedjob resume mnist -n ns --project .`"],
            id="shipped files",
        ),
        pytest.param(
            running(
                ending={"reason": "DeadlineExceeded", "since": ago(2)}, reason="DeadlineExceeded"
            ),
            ["Job mnist is being stopped: the job ran longer than activeDeadlineSeconds"],
            id="asked to end",
        ),
        pytest.param(
            job(
                VALID,
                ("Complete", "True", "Completed", "20 rounds, accuracy 0.97"),
                startTime=ago(400),
                completionTime=ago(100),
                summary={
                    "caveats": [{"kind": "state_lost", "message": "worker-1 lost the client state"}]
                },
            ),
            [
                "Job mnist completed 100 s ago: 20 rounds, accuracy 0.97 in 5 min.",
                "worker-1 lost the client state",
            ],
            id="complete",
        ),
    ],
)
def test_explains_the_state_of_a_job(raw, words):
    text = told(raw)
    for word in words:
        assert word in text, text
    assert "{" not in text
    assert ".." not in text
    assert "None" not in text


def test_a_lost_client_state_is_named_in_the_summary():
    summary = {"caveats": [{"kind": "state_lost", "message": "worker-1 lost the client state"}]}
    raw = job(VALID, ("Complete", "True", "Completed", "5 rounds"), summary=summary)
    assert describe_caveats(summarize_status(snapshot(raw), NOW)) == [
        "worker-1 lost the client state"
    ]


def test_a_reason_it_does_not_know_is_said_as_it_is():
    assert "BrandNew" in told(failed("BrandNew", "of a later version"))
    problems = [problem("BrandNew", None, "of a later version"), problem("Odd", "1", exitCode=99)]
    text = told(running(problems=problems))
    assert "BrandNew. Of a later version" in text
    assert "worker-1 had a problem (Odd, exit code 99)" in text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (119, "119 s"),
        (120, "2 min"),
        (330, "5 min 30 s"),
        (3600, "1 h"),
        (5400, "1 h 30 min"),
        (90000, "1 d 1 h"),
        (10**6, "11 d"),
    ],
)
def test_spans(seconds, text):
    assert span(seconds) == text


def test_many_names_are_counted():
    assert join_names(["a"]) == "a"
    assert join_names(["a", "b", "c"]) == "a, b and c"
    assert join_names([f"w{i}" for i in range(9)]) == "w0, w1, w2, w3 and 5 more"


def test_it_names_who_the_coordinator_is_waiting_for():
    missing = [{"workers": "bank, clinic", "reason": "each is waiting for approval at the site"}]
    sentence = "Missing bank, clinic: each is waiting for approval at the site"
    assert f"{sentence}." in told(running(phase="Starting", progress={"missing": missing}))
    for message in ("quorum lost", f"quorum lost. {sentence}"):
        assert (
            told(failed("QuorumLost", message, progress={"missing": missing})).count(sentence) == 1
        )
    assert sentence not in told(failed("CheckpointFailed", progress={"missing": missing}))


@pytest.mark.parametrize(
    ("delivery", "words"),
    [
        ({}, "A site gets it when it returns"),
        ({"serving": ["bank"]}, "It is being delivered to bank"),
        ({"lastFailure": "its pod was deleted"}, "The last attempt failed: its pod was deleted"),
        ({"obstacle": "the job is suspended"}, "It cannot be delivered: the job is suspended"),
    ],
)
def test_it_names_the_sites_that_lack_the_final_model(delivery, words):
    complete = ("Complete", "True", "Completed", "20 rounds")
    text = " ".join(
        told(
            job(
                VALID,
                complete,
                phase="Succeeded",
                delivery={"sites": ["bank", "clinic"], "firstAttempt": 2, **delivery},
            )
        ).split()
    )
    assert "The final model or the report has not reached bank and clinic" in text
    assert words in text


def test_a_failed_task_from_a_notebook_is_described_once_and_corrected_in_python():
    spec = {"project": {}, "task": {"entrypoint": "notebook_task:Mean"}}
    problems = [problem("crashed", "0", "KeyError", exitCode=1)]
    text = told(
        failed("TaskFailed", "a KeyError", resumption=POSSIBLE, spec=spec, problems=problems)
    )
    assert text.count("KeyError") == text.count("crashed") == 1
    assert "run.resume(task=...)" in text
    assert "--project" not in text
    assert "early stopping" not in text


def test_the_summary_of_a_resumed_job_says_what_its_time_covers():
    for attempt in 1, 2:
        summary = summarize_status(snapshot(failed("TaskFailed", attemptBase=attempt)), NOW)
        assert ("from the last resume" in summary.message) == (attempt == 2)


def test_a_job_without_a_node_is_stopped_before_it_is_changed():
    problems = [problem("Unschedulable", "0")]
    assert "Stop the job: `" in told(running(problems=problems))
    assert "Stop the job" not in told(failed("StartupDeadlineExceeded", problems=problems))


def test_idle_time_is_named_with_its_cause_and_remedy():
    idle = {"percent": 80, "cause": "link", "causePercent": 70, "couldCompress": True}
    text = told(running(progress={"round": 2, "idle": idle}))
    assert "not training for 80% of the rounds' time; the largest cause, with 70%," in text
    assert "set transport.compression to true" in text
    newer = idle | {"cause": "weather"}
    assert "80% of the rounds' time (weather)" in told(
        running(progress={"round": 2, "idle": newer})
    )
    assert "transport.compression" not in told(running(progress={"round": 2}))
