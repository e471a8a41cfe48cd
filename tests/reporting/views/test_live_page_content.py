"""The live page without a browser: what it is told, when it is answered, and what a browser may do
with it.
"""

import asyncio
import json
import re
from datetime import timedelta
from pathlib import Path

import pytest
from aiohttp.test_utils import make_mocked_request

from fedcore.coordinator.assembly import build_engine
from fedcore.reporting.views.live_page import LivePage, thinned
from fedcore.spec import Spec
from support.events import START, make_event

SPEC = {
    "rounds": 4,
    "task": {"entrypoint": "a:b"},
    "workers": {"replicas": 3},
    "quorum": {"percent": 60},
    "activeDeadlineSeconds": 7200,
}


@pytest.fixture
def engine():
    return build_engine(Spec.model_validate(SPEC), "run", 0.0)


def feed(page, at, event, **fields):
    page.event(make_event(event, at, **fields))


def train(page):
    feed(page, 0, "run_started", job="demo", rounds=4, workers=3, required=2)
    for index in range(3):
        feed(page, 0, "worker_registered", worker=f"worker-{index}", attempt=1, kind="new")
    feed(page, 0, "round_opened", round=1, required=2, participants=3)
    for index in range(3):
        feed(page, 0, "task_sent", round=1, worker=f"worker-{index}", epochs=1.0)
    feed(
        page,
        1,
        "update",
        round=1,
        worker="worker-0",
        result="accepted",
        round_trip_s=1.0,
        epochs=1.0,
    )


def test_content_has_the_words_of_the_terminal(engine):
    page = LivePage(engine, "demo", Path("runs/demo"))
    train(page)
    feed(
        page,
        2,
        "worker_exited",
        worker="worker-2",
        attempt=1,
        exit_code=137,
        restart=1,
        of=3,
        in_s=10.0,
    )
    feed(page, 2, "evaluated", version=1, metrics={"zeal": 3.0, "loss": 0.5, "accuracy": 0.91234})
    shown = page.content(START + timedelta(seconds=3), 3.0)
    assert (shown["job"], shown["size"], shown["round"]) == (
        "demo",
        "3 workers · quorum 2 of 3 (60 %) · 4 rounds",
        "Round 1 of 4",
    )
    assert shown["progress"] == [
        "3.0 s, 1 of 2 updates",
        "If 2 workers are not ready within 29 min, it fails with StartupDeadlineExceeded",
        "It may run for another 1 h 59 min (activeDeadlineSeconds)",
    ]
    assert shown["workers"] == [
        ["worker-0", "●", "done", "green", "1.00 s · 1.00 epochs", ""],
        ["worker-1", "◐", "training", "cyan", "3.00 s · 1.00 epochs", ""],
        ["worker-2", "✕", "lost", "red", "", "killed (exit 137), restart 1 of 3 in 10 s"],
    ]
    assert shown["problems"] == ["worker-2 is missing: killed (exit 137), restart 1 of 3 in 10 s"]
    assert (
        shown["messages"][0][1] == "worker-2 has ended: killed (exit 137), restart 1 of 3 in 10 s"
    )
    assert [(one["name"], one["value"]) for one in shown["metrics"]] == [
        ("accuracy", "0.912"),
        ("loss", "0.500"),
        ("zeal", "3.000"),
    ]


def test_the_main_metric_is_first_and_its_best_round_survives_thinning(engine):
    page = LivePage(engine, "demo", Path("runs/demo"))
    for version in range(400):
        metrics = {"loss": 1.0, "f1": 0.75 if version == 1 else 0.5}
        feed(
            page,
            1,
            "evaluated",
            version=version,
            metrics=metrics,
            main_metric="f1",
            best_version=min(version, 1),
            pooled=["f1"],
        )
    feed(page, 1, "round_closed", round=400, train_metrics={"f1": 0.25})
    main, *others = page.content(START, 0.0)["metrics"]
    assert (main["name"], main["note"], main["best"]) == ("f1", "pooled · best 0.750 in round 1", 1)
    assert (1, 0.75) in main["points"]
    assert [(one["name"], one["note"]) for one in others] == [
        ("loss", "mean of sites"),
        ("train_f1", "mean of sites, during training"),
    ]


def test_evaluators_are_no_part_of_the_quorum():
    engine = build_engine(
        Spec.model_validate(SPEC | {"workers": {"replicas": 5, "evaluators": 2}}), "run", 0.0
    )
    page = LivePage(engine, "demo", Path("runs/demo"))
    feed(page, 0, "worker_registered", worker="worker-3", attempt=1, kind="new")
    shown = page.content(START, 0.0)
    assert shown["size"] == "3 workers and 2 evaluators · quorum 2 of 3 (60 %) · 4 rounds"
    assert shown["workers"][3][4] == "only evaluates"


@pytest.mark.parametrize(
    ("namespace", "words"),
    [
        pytest.param(
            "",
            ["`fedcore logs runs/demo --role worker`", "The results are in runs/demo"],
            id="here",
        ),
        pytest.param(
            "team",
            [
                "`kubectl fedjob logs demo -n team --role worker`",
                "`kubectl fedjob report demo -n team`",
            ],
            id="on a cluster",
        ),
    ],
)
def test_the_end_is_explained_with_what_to_do_and_where_the_results_are(engine, namespace, words):
    page = LivePage(engine, "demo", Path("runs/demo"), namespace)
    train(page)
    feed(
        page,
        9,
        "run_finished",
        phase="Failed",
        reason="QuorumLost",
        message="quorum lost for 5 s",
        exit_code=3,
    )
    said = " ".join(page.content(START, 9.0)["end"])
    for word in [
        "✖ Failed: QuorumLost after 0 rounds in 9.0 s",
        "too few workers for longer than",
        *words,
    ]:
        assert word in said


def test_a_viewer_gets_everything_then_changes_and_the_end_at_once(engine):
    async def follow():
        page = LivePage(engine, "demo", Path("runs/demo"))
        changes = page.changes()
        assert message(await anext(changes)).keys() == page.content(START, 0.0).keys(), (
            "it replaces all that an earlier job has left"
        )
        following = asyncio.create_task(anext(changes))
        await asyncio.sleep(0)
        feed(page, 9, "run_finished", phase="Succeeded", reason="Completed", exit_code=0)
        last = message(await following)
        assert last["end"][0].startswith("✔ Succeeded")
        assert "job" not in last
        parting = asyncio.create_task(page.part())
        await asyncio.sleep(0)
        assert not parting.done()
        # The server asks for the next one when the last has been sent.
        waiting = asyncio.create_task(anext(changes))
        await parting
        waiting.cancel()
        await asyncio.wait([waiting])
        await page.part()  # nobody looks

    asyncio.run(follow())


def message(event):
    return json.loads(event.removeprefix(b"data: "))


def test_a_browser_may_run_only_the_pages_own_script_and_ask_only_its_server(engine):
    page = asyncio.run(
        LivePage(engine, "demo", Path("runs/demo")).page(make_mocked_request("GET", "/"))
    )
    policy = page.headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'none'; script-src 'sha256-")
    assert "unsafe" not in policy
    html = page.body.decode()
    assert not re.search(
        r"innerHTML|insertAdjacent|document\.write|eval\(|style=|onclick|https?://(?!www\.w3\.org/2000/svg)",
        html,
    )


def test_thinned_keeps_the_last_point():
    assert list(thinned(range(10), 4)) == [0, 3, 6, 9]
    assert list(thinned(range(3), 4)) == [0, 1, 2]
    assert list(thinned([], 4)) == []


def test_sites_are_named_with_what_they_wait_for_and_what_they_say(engine):
    page = LivePage(engine, "demo", Path("runs/demo"))
    feed(
        page,
        0,
        "run_started",
        rounds=4,
        workers=3,
        required=2,
        sites={"worker-0": "riverside", "worker-1": "hill"},
    )
    feed(
        page,
        1,
        "site_reported",
        site="riverside",
        reason="it is waiting for approval",
        note="after the holidays",
    )
    shown = page.content(START, 0.0)
    assert [row[0] for row in shown["workers"]] == ["riverside", "hill", "worker-2"]
    assert shown["problems"] == [
        "riverside is missing: it is waiting for approval",
        "hill is missing: it has not connected yet",
        'riverside says: "after the holidays"',
    ]
    feed(page, 2, "site_reported", site="riverside", reason="")
    assert len(page.content(START, 0.0)["problems"]) == 1
