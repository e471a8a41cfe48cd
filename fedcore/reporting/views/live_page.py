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
import shlex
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
from fedcore.reporting.shared_phrases import MetricSource, classify_metric, metric_source
from fedcore.reporting.site_names import SiteNames
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import active_limit, paragraphs, startup_limit
from fedcore.reporting.views.final_message import explain_end, headline, short
from fedcore.reporting.views.live_state import (
    LiveState,
    describe_clients,
    describe_exit,
    describe_size,
)
from fedcore.reporting.views.worker_status import SIGNS, WorkerStatus
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.engine.engine import Engine

_SEND_INTERVAL_SECONDS = 1.0
_CACHE_SECONDS = 0.9 * _SEND_INTERVAL_SECONDS
"""A little shorter than that interval, so that a viewer that wakes on time gets new content."""
_IDLE_PAUSE_SECONDS = 5.0
"""Pause between messages while nothing happens, so that an open page adds little load to an idle
coordinator."""
_PART_SECONDS = 0.5
_SHOWN_WORKERS = 100
_SHOWN_ROUNDS = 60
_SHOWN_POINTS = 150
_SHOWN_METRICS = 15
_KEPT_MESSAGES = 20
_TEST_SOURCES = {MetricSource.TEST_SET, MetricSource.MEAN_OF_TEST_SITES}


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
        """Start without any events, and read the page's HTML."""
        spec = engine.spec
        self._engine = engine
        self._job = job
        self._run_dir = run_dir
        self._namespace = namespace
        self._state = LiveState.begin(
            spec.rounds, spec.workers.replicas, spec.quorum, evaluators=spec.workers.evaluators
        )
        self._site_names = SiteNames()
        self._metrics_by_version: dict[int, Mapping[str, float]] = {}
        self._train_metrics_by_round: dict[int, Mapping[str, float]] = {}
        self._last_evaluation: VersionEvaluated | None = None
        self._cached_charts: list[dict[str, Any]] = []
        """Built from the metrics when a viewer needs them; cleared when new metrics arrive."""
        self._site_results: list[SiteEvaluated] = []
        self._rounds: deque[RoundClosed] = deque(maxlen=_SHOWN_ROUNDS)
        self._messages: deque[tuple[str, str]] = deque(maxlen=_KEPT_MESSAGES)
        self._started: datetime | None = None
        self._finished: RunFinished | None = None
        self._content: dict[str, Any] = {}
        self._content_made_at = -math.inf
        self._end_waiters: set[asyncio.Future[None]] = set()
        """One future per viewer, resolved when the job ends."""
        self._event_waiters: set[asyncio.Future[None]] = set()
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
        event = self._site_names.apply(event)  # a site's worker now has the name to show
        # Wake up the viewers that are waiting for a change.
        _resolve_all(self._event_waiters)
        # Sent tasks and accepted updates are by far the most common events, and need no further
        # work.
        if isinstance(event, TaskSent) or (
            isinstance(event, UpdateReceived) and event.result is Result.ACCEPTED
        ):
            return
        match event:
            case RunStarted():
                self._started = self._started or event.time
            case RoundClosed():
                self._close_round(event)
            case VersionEvaluated():
                self._metrics_by_version[event.version] = event.metrics
                self._last_evaluation = event
                self._cached_charts = []  # `content` builds them again
            case SiteEvaluated():
                self._site_results.append(event)
            case RunFinished():
                self._finished = event
                # `_resolve_all` empties its set, but each viewer must stay listed until it leaves.
                _resolve_all(self._end_waiters.copy())
            case WorkerExited() | WorkerGaveUp():
                text = f"{event.worker} has ended: {describe_exit(event)}"
                self._messages.append((format_time(event.time), text))
            case _:
                pass
        incident = describe_incident(event)
        if incident is not None:
            _kind, text = incident
            self._messages.append((format_time(event.time), text))

    def _close_round(self, event: RoundClosed) -> None:
        self._rounds.append(event)
        metrics = dict(event.train_metrics or {})
        if event.train_loss is not None:
            metrics.setdefault("loss", event.train_loss)
        if metrics:
            self._train_metrics_by_round[event.round] = metrics
            self._cached_charts = []

    async def page(self, _request: web.Request) -> web.Response:
        """Serve ``/``."""
        return web.Response(text=self._html, content_type="text/html", headers=self._headers)

    async def news(self, request: web.Request) -> web.StreamResponse:
        """Serve ``/news`` as a stream of server-sent events, until the connection is closed."""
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
        """Yield server-sent events for one viewer: the whole content, then the parts that change.

        Changes are sent at most once a second, but the end of the job is sent immediately.
        """
        sent: dict[str, Any] = {}
        loop = asyncio.get_running_loop()
        job_end = loop.create_future()
        self._end_waiters.add(job_end)
        try:
            while True:
                has_ended = self._finished is not None
                content = self._refresh_content_if_stale()
                changed = {
                    part: value
                    for part, value in content.items()
                    if part not in sent or sent[part] != value
                }
                if changed:
                    data = json.dumps(changed, ensure_ascii=False, separators=(",", ":"))
                    yield f"data: {data}\n\n".encode()
                sent = content
                if has_ended:
                    self._outcome_sent.set()
                    # Nothing more will change. Wait on a future that is never resolved, until the
                    # connection is closed.
                    await loop.create_future()

                # Wait for the next event, but not for long, because the page shows running times.
                next_event = loop.create_future()
                self._event_waiters.add(next_event)
                await asyncio.wait([next_event], timeout=_IDLE_PAUSE_SECONDS)
                self._event_waiters.discard(next_event)

                # Wait for the rest of the interval between two messages, unless the job ends first.
                pause = max(self._content_made_at + _SEND_INTERVAL_SECONDS - loop.time(), 0)
                await asyncio.wait([job_end], timeout=pause)
        finally:
            self._end_waiters.discard(job_end)

    def _refresh_content_if_stale(self) -> dict[str, Any]:
        """Return the content shared by all viewers.

        It is cached for a second, or until the job ends.
        """
        clock = asyncio.get_running_loop().time()
        is_stale = clock >= self._content_made_at + _CACHE_SECONDS
        lacks_end = self._finished is not None and not self._content.get("end")
        if is_stale or lacks_end:
            self._content = self.content(datetime.now(UTC), clock)
            self._content_made_at = clock
        return self._content

    async def part(self) -> None:
        """Wait briefly at the end of the job until connected viewers have received the outcome."""
        if self._end_waiters:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._outcome_sent.wait(), _PART_SECONDS)

    def content(self, now: datetime, clock: float) -> dict[str, Any]:
        """Return what the page shows. ``clock`` is the engine's time."""
        state = self._state
        spec = self._engine.spec
        size = describe_size(
            spec.rounds, spec.workers.replicas, spec.quorum, spec.workers.evaluators
        )
        size += describe_clients(spec.simulation)
        if self._finished is None:
            progress = [state.progress(now), *self._describe_deadlines(clock), state.remaining(now)]
            problems = list(state.problems(now))[:_SHOWN_WORKERS]
        else:
            progress = []
            problems = state.site_notes()
        # The charts are cached, and the cache is cleared whenever new metrics arrive.
        if not self._cached_charts:
            charts = [*self._evaluation_charts(), *self._training_charts()]
            self._cached_charts = charts[:_SHOWN_METRICS]
        completed_rounds = [event for event in self._rounds if event.outcome is not Outcome.ABORTED]
        shown = state.shown(_SHOWN_WORKERS, now)
        # `state.done` counts rounds, including the finished fraction of the current one.
        done_fraction = min(state.done / max(state.rounds, 1), 1.0)
        hidden = len(state.workers) - len(shown)
        return {
            "job": self._job,
            "phase": str(self._engine.phase),
            "size": " · ".join(size),
            "round": f"Round {state.round} of {state.rounds}",
            "done": round(done_fraction, 4),
            "progress": [text for text in progress if text],
            "end": self._describe_end(),
            "problems": problems,
            "metrics": self._cached_charts,
            "sites": self._site_table(),
            "rounds": [_round_row(event) for event in completed_rounds],
            "workers": [_worker_row(worker, now, state.completed) for worker in shown],
            "more": f"and {hidden} more" if hidden else "",
            # Sort by time, newest first, because a supervisor's notices can arrive out of order
            # with the coordinator's events.
            "messages": sorted(self._messages, reverse=True),
        }

    def _evaluation_charts(self) -> Iterator[dict[str, Any]]:
        """Yield a chart for each metric of the last evaluation, the main metric first."""
        event = self._last_evaluation
        if event is None:
            return
        main = self._state.main_metric
        evaluators = self._engine.spec.workers.evaluators
        pooled = event.pooled or ()
        best = event.best_version
        best_metrics = {} if best is None else self._metrics_by_version.get(best, {})
        for name in main_first(event.metrics, main):
            notes = [metric_source(name, pooled, evaluators, event.noisy, event.server)]
            source = classify_metric(name, pooled, evaluators, event.server)
            if event.clients and source not in _TEST_SOURCES:
                notes.append(count(event.clients, "client"))
            if name == main and name in best_metrics:
                notes.append(f"best {metric_value(best_metrics[name])} in round {best}")
            marked_round = best if name in best_metrics else None
            yield _chart(name, name, self._metrics_by_version, " · ".join(notes), marked_round)

    def _training_charts(self) -> Iterator[dict[str, Any]]:
        """Yield a chart for each metric that the workers last reported from their training."""
        latest_metrics = next(reversed(self._train_metrics_by_round.values()), {})
        note = "mean of sites, during training"
        for name in main_first(latest_metrics, None):
            yield _chart(TRAIN_PREFIX + name, name, self._train_metrics_by_round, note, None)

    def _site_table(self) -> dict[str, Any] | None:
        """Return the first table of the results by site, once the job has ended."""
        if self._finished is None:
            return None
        final = self._last_evaluation
        results = with_global_result(self._site_results, final)
        if final is None:
            tables = comparison_tables(results, None, None)
        else:
            tables = comparison_tables(results, final.main_metric, final.mode)
        if not tables:
            return None
        table = tables[0]
        return {"title": table.title, "note": table.note, "rows": [table.head, *table.rows]}

    def _describe_deadlines(self, clock: float) -> Iterator[str]:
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

    def _describe_end(self) -> list[str]:
        """Describe how the job ended, what to do about it, and where its results are."""
        end = self._finished
        if end is None:
            return []
        seconds = (end.time - (self._started or end.time)).total_seconds()
        completed = self._state.completed
        lines = [headline(end.phase, end.reason, completed, seconds)]
        if end.phase is not Phase.SUCCEEDED:
            done = f"{completed} of {count(self._state.rounds, 'round')}"
            remark = explain_end(
                self._job, end.phase, end.reason, end.message, done, seconds, self._command
            )
            lines += paragraphs([remark]).split("\n\n")
            lines.append(f"`{self._command('why')}` says whether the job can be continued.")
        lines.append(self._locate_results())
        return lines

    def _command(self, verb: str, *arguments: str) -> str:
        """Return the shell command that applies a verb to this job."""
        if self._namespace:
            words = ["kubectl", "fedjob", verb, self._job, "-n", self._namespace]
        else:
            words = ["fedcore", verb, short(self._run_dir)]
        return shlex.join([*words, *arguments])

    def _locate_results(self) -> str:
        if self._namespace:
            return (
                f"`kubectl fedjob report {self._job} -n {self._namespace}` fetches the results and "
                "writes the report."
            )
        location = short(self._run_dir)
        return (
            f"The results are in {location}, with the report in {REPORT}. `fedcore report "
            f"{location}` regenerates it."
        )


def _resolve_all(futures: set[asyncio.Future[None]]) -> None:
    """Resolve the futures, and empty the set."""
    while futures:
        future = futures.pop()
        if not future.done():
            future.set_result(None)


def _chart(
    label: str, name: str, by_round: Mapping[int, Mapping[str, float]], note: str, best: int | None
) -> dict[str, Any]:
    """Return the chart of the metric ``name``, with the title ``label``.

    A long curve is thinned out. The point of the round ``best`` is always kept, and is marked.
    """
    values = {
        number: metrics[name] for number, metrics in sorted(by_round.items()) if name in metrics
    }
    rounds = set(thinned(list(values), _SHOWN_POINTS))
    if best is not None:
        rounds.add(best)
    return {
        "name": label,
        "value": metric_value(values[max(rounds)]),
        "note": note,
        "points": [(number, values[number]) for number in sorted(rounds)],
        "best": best,
    }


def _round_row(event: RoundClosed) -> list[float]:
    participants = max(event.participants or 0, event.accepted)
    return [event.round, event.accepted, event.required, participants, event.duration_s]


def _worker_row(worker: WorkerStatus, now: datetime, completed: int) -> list[str]:
    notes = []
    if worker.was_late_since(completed) and not worker.is_missing:
        notes.append(f"late in round {worker.last_late_round}")
    if worker.note:
        notes.append(worker.note)
    sign, state, color = SIGNS[worker.state]
    return [worker.label, sign, state, color, " · ".join(worker.work(now)), ", ".join(notes)]


def thinned(points: Sequence[Any], limit: int) -> Sequence[Any]:
    """Downsample evenly to at most ``limit`` points, always keeping the last one."""
    step = max(math.ceil(len(points) / limit), 1)
    first = (len(points) - 1) % step
    return points[first::step]


def _read_page() -> str:
    template = files("fedcore.reporting.views") / "live_page.html"
    return template.read_text("utf-8").replace("VERSION", build_version())


def _page_headers(html: str) -> dict[str, str]:
    """Return the page's headers.

    Their content security policy allows only its own script and style, and same-origin requests.
    """
    policy = [
        "default-src 'none'",
        f"script-src {_hash_element(html, 'script')}",
        f"style-src {_hash_element(html, 'style')}",
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    ]
    return {
        "Content-Security-Policy": "; ".join(policy),
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-store",
    }


def _hash_element(html: str, tag: str) -> str:
    """Return the hash with which a content security policy allows an inline element."""
    element = re.search(rf"<{tag}>(.*?)</{tag}>", html, re.DOTALL)
    assert element is not None
    digest = hashlib.sha256(element[1].encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"
