"""The live page: the state of a job for browsers, at ``/`` on the coordinator's metrics port.

All text on the page comes from `LivePage.news`, which streams changes at most once a second and
only while a viewer is connected. The script in live_page.html just inserts the text and draws the
charts.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import math
import re
from collections import deque
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from importlib.resources import files
from typing import TYPE_CHECKING, Any

from aiohttp import web

from fedcore._util.text import count, metric_value
from fedcore.http_server.connection import connection_of
from fedcore.protocol.events import (
    Event,
    RoundClosed,
    RunFinished,
    RunStarted,
    SiteEvaluated,
    TaskSent,
    UpdateReceived,
    VersionEvaluated,
    WorkerExited,
    WorkerGaveUp,
    format_time,
)
from fedcore.protocol.reasons import Outcome, Phase, Result
from fedcore.protocol.run_files import REPORT
from fedcore.reporting.incidents import describe_incident
from fedcore.reporting.results_by_site import comparison_tables, with_global_result
from fedcore.reporting.site_names import SiteNames
from fedcore.reporting.views.explanations import active_limit, span, startup_limit
from fedcore.reporting.views.final_message import explain_end, headline, short
from fedcore.reporting.views.live_state import (
    SIGNS,
    LiveState,
    WorkerState,
    WorkerStatus,
    describe_clients,
    describe_exit,
    describe_size,
)
from fedcore.reporting.wording import metric_source
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.engine.engine import Engine

_PACE_SECONDS = 1.0
_STILL_SECONDS = 5.0
"""Pause between messages while nothing happens, so that an open page adds little load to an idle
coordinator."""
_PART_SECONDS = 0.5
_SHOWN_WORKERS = 100
_SHOWN_ROUNDS = 60
_SHOWN_POINTS = 150
_SHOWN_METRICS = 15
_KEPT_MESSAGES = 20


class LivePage:
    """Shows one job.

    Parameters
    ----------
    engine : Engine
        The job, which is only read.
    job : str
        Its name.
    run_dir : Path
        Where its results are.
    namespace : str
        On a cluster; elsewhere empty.
    """

    def __init__(self, engine: Engine, job: str, run_dir: Path, namespace: str = "") -> None:
        spec = engine.spec
        self._engine, self._job, self._run_dir, self._namespace = engine, job, run_dir, namespace
        self._state = LiveState.begin(
            spec.rounds, spec.workers.replicas, spec.quorum, evaluators=spec.workers.evaluators
        )
        self._names = SiteNames()
        self._evaluations: dict[int, Mapping[str, float]] = {}
        self._trained: dict[int, Mapping[str, float]] = {}
        self._evaluated: VersionEvaluated | None = None
        self._metrics: list[dict[str, Any]] = []
        """Derived lazily from the above when a viewer needs it; cleared when new data arrives."""
        self._sites: list[SiteEvaluated] = []
        self._rounds: deque[RoundClosed] = deque(maxlen=_SHOWN_ROUNDS)
        self._messages: deque[tuple[str, str]] = deque(maxlen=_KEPT_MESSAGES)
        self._started: datetime | None = None
        self._finished: RunFinished | None = None
        self._content: dict[str, Any] = {}
        self._made_at = -math.inf
        self._viewers: set[asyncio.Future[None]] = set()
        """One future per viewer, resolved when the job ends."""
        self._waiting: set[asyncio.Future[None]] = set()
        """Futures that are resolved on the next event."""
        self._outcome_sent = asyncio.Event()
        """Set once a viewer has received the job's outcome."""
        self._html = _read_page()
        self._headers = _page_headers(self._html)

    @property
    def routes(self) -> list[web.RouteDef]:
        """Return the routes of the page and its resources."""
        return [web.get("/", self.page), web.get("/news", self.news)]

    def event(self, event: Event) -> None:
        """Handle a job event or a notice from the supervisor."""
        self._state.feed(event)
        event = self._names.apply(event)
        if self._waiting:
            _settle(self._waiting)
        if isinstance(event, TaskSent) or (
            isinstance(event, UpdateReceived) and event.result is Result.ACCEPTED
        ):
            return  # by far the most common case
        match event:
            case RunStarted():
                self._started = self._started or event.time
            case RoundClosed():
                self._rounds.append(event)
                trained = {
                    **({} if event.train_loss is None else {"loss": event.train_loss}),
                    **(event.train_metrics or {}),
                }
                if trained:
                    self._trained[event.round], self._metrics = trained, []
            case VersionEvaluated():
                self._evaluations[event.version], self._evaluated, self._metrics = (
                    event.metrics,
                    event,
                    [],
                )
            case SiteEvaluated():
                self._sites.append(event)
            case RunFinished():
                self._finished = event
                _settle(self._viewers.copy())
            case WorkerExited() | WorkerGaveUp():
                self._messages.append(
                    (format_time(event.time), f"{event.worker} has ended: {describe_exit(event)}")
                )
            case _:
                pass
        if (found := describe_incident(event)) is not None:
            self._messages.append((format_time(event.time), found[1]))

    async def page(self, _request: web.Request) -> web.Response:
        """Serve ``/``."""
        return web.Response(text=self._html, content_type="text/html", headers=self._headers)

    async def news(self, request: web.Request) -> web.StreamResponse:
        """Serve ``/news`` as a stream of server-sent events, until the client or the server closes
        the connection.
        """
        response = web.StreamResponse(
            headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"}
        )
        await response.prepare(request)
        if request.method == "HEAD":
            return response
        async with aclosing(self.changes()) as changes:
            with connection_of(request).watched():
                async for change in changes:
                    await response.write(change)
        return response

    async def changes(self) -> AsyncGenerator[bytes]:
        """Yield the job's state, then its changes at most once a second.

        The end of the job is sent immediately.
        """
        known: dict[str, Any] = {}
        loop = asyncio.get_running_loop()
        end = loop.create_future()
        self._viewers.add(end)
        try:
            while True:
                last, content = self._finished is not None, self._latest()
                changed = {
                    part: value
                    for part, value in content.items()
                    if part not in known or known[part] != value
                }
                if changed:
                    yield (
                        b"data: "
                        + json.dumps(changed, ensure_ascii=False, separators=(",", ":")).encode()
                        + b"\n\n"
                    )
                known = content
                if last:
                    self._outcome_sent.set()
                    await loop.create_future()  # until the connection is closed
                self._waiting.add(news := loop.create_future())
                await asyncio.wait((news,), timeout=_STILL_SECONDS)
                self._waiting.discard(news)
                await asyncio.wait(
                    (end,), timeout=max(self._made_at + _PACE_SECONDS - loop.time(), 0)
                )
        finally:
            self._viewers.discard(end)

    def _latest(self) -> dict[str, Any]:
        """Return the content shared by all viewers.

        It is cached for a second, or until the job ends.
        """
        clock = asyncio.get_running_loop().time()
        if clock >= self._made_at + 0.9 * _PACE_SECONDS or (
            self._finished is not None and not self._content["end"]
        ):
            self._made_at, self._content = clock, self.content(datetime.now(UTC), clock)
        return self._content

    async def part(self) -> None:
        """Wait briefly at the end of the job until connected viewers have received the outcome."""
        if self._viewers:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._outcome_sent.wait(), _PART_SECONDS)

    def content(self, now: datetime, clock: float) -> dict[str, Any]:
        """Return what the page shows. ``clock`` is the engine's time."""
        state, engine = self._state, self._engine
        spec, shown = engine.spec, state.shown(_SHOWN_WORKERS, now)
        self._metrics = self._metrics or list(self._courses())[:_SHOWN_METRICS]
        size = describe_size(
            spec.rounds, spec.workers.replicas, spec.quorum, spec.workers.evaluators
        )
        return {
            "job": self._job,
            "phase": str(engine.phase),
            "size": " · ".join([*size, *describe_clients(spec.simulation)]),
            "round": f"Round {state.round} of {state.rounds}",
            "done": round(min(state.done / max(state.rounds, 1), 1.0), 4),
            "progress": []
            if self._finished
            else [
                text
                for text in (state.progress(now), *self._limits(clock), state.remaining(now))
                if text
            ],
            "end": self._end(),
            "problems": state.site_notes()
            if self._finished
            else list(state.problems(now))[:_SHOWN_WORKERS],
            "metrics": self._metrics,
            "sites": self._comparison(),
            "rounds": [
                [
                    one.round,
                    one.accepted,
                    one.required,
                    max(one.participants or 0, one.accepted),
                    one.duration_s,
                ]
                for one in self._rounds
                if one.outcome is not Outcome.ABORTED
            ],
            "workers": [_worker(worker, now, state.completed) for worker in shown],
            "more": f"and {len(state.workers) - len(shown)} more"
            if len(state.workers) > len(shown)
            else "",
            # A supervisor's notices come later than the coordinator's events.
            "messages": sorted(self._messages, reverse=True),
        }

    def _courses(self) -> Iterator[dict[str, Any]]:
        """Yield each metric's latest value and its history by round: the main metric, the others of
        evaluation, then those of training.
        """
        state, event = self._state, self._evaluated
        if event is not None:
            best = event.best_version
            for name in main_first(event.metrics, state.main_metric):
                source = metric_source(
                    name,
                    event.pooled or (),
                    self._engine.spec.workers.evaluators,
                    event.noisy,
                    event.server,
                )
                notes = [
                    source,
                    *(
                        [count(event.clients, "client")]
                        if event.clients and not source.startswith("test")
                        else []
                    ),
                ]
                value = None if best is None else self._evaluations.get(best, {}).get(name)
                if value is not None and name == state.main_metric:
                    notes.append(f"best {metric_value(value)} in round {best}")
                yield _course(
                    name,
                    name,
                    self._evaluations,
                    " · ".join(notes),
                    None if value is None else best,
                )
        for name in main_first(next(reversed(self._trained.values()), {}), None):
            yield _course(
                TRAIN_PREFIX + name, name, self._trained, "mean of sites, during training", None
            )

    def _comparison(self) -> dict[str, Any] | None:
        """Return the first table of the results by site, once the job has ended."""
        if self._finished is None:
            return None
        final = self._evaluated
        tables = comparison_tables(
            with_global_result(self._sites, final),
            *((None, None) if final is None else (final.main_metric, final.mode)),
        )
        return next(
            (
                {"title": table.title, "note": table.note, "rows": [table.head, *table.rows]}
                for table in tables
            ),
            None,
        )

    def _limits(self, clock: float) -> Iterator[str]:
        """Yield the job's upcoming deadlines."""
        engine = self._engine
        if engine.end is not None:
            return
        if engine.phase is Phase.STARTING and engine.startup_deadline is not None:
            yield startup_limit(engine.required, engine.startup_deadline - clock)
        if engine.round_open and engine.round_deadline is not None:
            yield f"deadline in {span(max(engine.round_deadline - clock, 0))}"
        if engine.active_deadline is not None:
            yield active_limit(engine.active_deadline - clock)

    def _end(self) -> list[str]:
        """Describe how the job ended, what to do about it, and where its results are."""
        end = self._finished
        if end is None:
            return []
        seconds = (end.time - (self._started or end.time)).total_seconds()
        location, done = (
            short(self._run_dir),
            f"{self._state.completed} of {count(self._state.rounds, 'round')}",
        )
        if self._namespace:
            n = f"-n {self._namespace}"
            again = f"run the command that `kubectl fedjob why {self._job} {n}` names"
            names = {"n": n, "logs": f"kubectl fedjob logs {self._job} {n}", "again": again}
            results = (
                f"`kubectl fedjob report {self._job} {n}` fetches the results and writes the "
                "report."
            )
        else:
            names = {"n": "", "logs": f"fedcore logs {location}", "again": "run the job again"}
            results = (
                f"The results are in {location}, with the report in {REPORT}. `fedcore report "
                f"{location}` regenerates it."
            )
        messages = []
        if end.phase is not Phase.SUCCEEDED:
            explanation = explain_end(self._job, end.phase, end.reason, end.message, done, seconds)
            messages = explanation.paragraphs(job=self._job, **names).split("\n\n")
        return [headline(end.phase, end.reason, self._state.completed, seconds), *messages, results]


def _settle(futures: set[asyncio.Future[None]]) -> None:
    while futures:
        if not (future := futures.pop()).done():
            future.set_result(None)


def _course(
    label: str, name: str, by_round: Mapping[int, Mapping[str, float]], note: str, best: int | None
) -> dict[str, Any]:
    """Return the chart of a metric.

    The point of the round ``best`` is marked, and kept when the others are thinned out.
    """
    values = {
        number: metrics[name] for number, metrics in sorted(by_round.items()) if name in metrics
    }
    marked = [] if best is None else [(best, values[best])]
    points = sorted({*thinned(list(values.items()), _SHOWN_POINTS), *marked})
    return {
        "name": label,
        "value": metric_value(points[-1][1]),
        "note": note,
        "points": points,
        "best": best,
    }


def _worker(worker: WorkerStatus, now: datetime, completed: int) -> list[str]:
    recently = (
        worker.late_in is not None
        and worker.late_in >= completed
        and worker.state > WorkerState.WAITING
    )
    late = f"late in round {worker.late_in}" if recently else ""
    return [
        worker.label,
        *SIGNS[worker.state],
        " · ".join(worker.work(now)),
        ", ".join(text for text in (late, worker.note) if text),
    ]


def thinned(points: Sequence[Any], limit: int) -> Sequence[Any]:
    """Downsample evenly to at most ``limit`` points, always keeping the last one."""
    step = -(-len(points) // limit)
    return points[::-1][:: max(step, 1)][::-1]


def _read_page() -> str:
    return (
        (files("fedcore.reporting.views") / "live_page.html")
        .read_text("utf-8")
        .replace("VERSION", build_version())
    )


def _page_headers(html: str) -> dict[str, str]:
    """Return the page's headers.

    Their content security policy allows only its own script and style, and same-origin requests.
    """
    hashes = {}
    for kind in ("script", "style"):
        found = re.search(rf"<{kind}>(.*?)</{kind}>", html, re.DOTALL)
        assert found is not None
        hashes[kind] = (
            f"'sha256-{base64.b64encode(hashlib.sha256(found[1].encode()).digest()).decode()}'"
        )
    policy = [
        *(
            "default-src 'none'",
            f"script-src {hashes['script']}",
            f"style-src {hashes['style']}",
            "connect-src 'self'",
            "img-src data:",
        ),
        *("base-uri 'none'", "form-action 'none'", "frame-ancestors 'none'"),
    ]
    return {
        "Content-Security-Policy": "; ".join(policy),
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-store",
    }
