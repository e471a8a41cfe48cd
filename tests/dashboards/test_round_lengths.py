"""The run's dashboard and the alerts, for rounds of seconds, minutes and hours.

The series come from the real engine and metrics on a virtual clock, and a real Prometheus reads
them.
"""

import json
import math
import subprocess
from bisect import bisect_left
from statistics import median

import pytest

from fedcore._util.process.metrics import ROUNDS
from support.limits import HANG_SECONDS
from support.programs import program
from support.prometheus import serve
from support.rules import RULES
from tests.dashboards.queries import load, queries, values
from tests.dashboards.virtual_job import SHARES, START, VirtualJob

MINUTE = 60
LENGTHS = {"seconds": 5.2, "minutes": 11 * MINUTE, "hours": 180 * MINUTE}
TARGET_ROUNDS = 1000
BOARD = load("fedcore-run")
FIRST_SCREEN = [panel["title"] for panel in BOARD["panels"] if panel["type"] != "row"]


def promtool(*arguments):
    command = [program("promtool"), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_dashboard_opens_with_few_panels_and_the_others_are_collapsed():
    rows = BOARD["panels"][len(FIRST_SCREEN) :]
    assert len(FIRST_SCREEN) <= 9
    assert rows
    assert all(row["collapsed"] and row["panels"] for row in rows)


def test_a_histogram_is_right_to_a_fifth_from_a_second_to_a_week():
    seconds = 1.001
    while seconds < 7 * 86_400:
        above = bisect_left(ROUNDS, seconds)
        middle = (ROUNDS[above - 1] + ROUNDS[above]) / 2
        assert middle == pytest.approx(seconds, rel=0.2)
        seconds *= 1.01


# -- the first screen ------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    """A Prometheus that has seen three rounds of each length.

    In the fourth round of the job "hours", worker-1 is lost after 40 % of its work.
    """
    jobs = {}
    for name, length in LENGTHS.items():
        scrape_seconds = 1 if name == "seconds" else 30
        jobs[name] = VirtualJob(name, length, scrape_seconds, TARGET_ROUNDS, quorum={"percent": 75})
        jobs[name].run_until(3 * length + 0.4 * SHARES[1] * length)
    jobs["hours"].silent.add(1)
    jobs["hours"].run_until(3.7 * LENGTHS["hours"])

    folder = tmp_path_factory.mktemp("lengths")
    lines = [
        f"{series} {value} {time}\n"
        for job in jobs.values()
        for series, samples in job.samples.items()
        for time, value in samples.items()
    ]
    (folder / "samples").write_text("".join(lines) + "# EOF\n")
    backfill = ("tsdb", "create-blocks-from", "--max-block-duration=24h", "openmetrics")
    promtool(*backfill, folder / "samples", folder / "data")
    with serve(folder) as server:
        yield server


def first_screen(prometheus, job, seconds):
    """Return the values at the right edge of each panel, by its title and by series.

    A series of a table is the letter of its column, and its worker.
    """
    shown = {title: {} for title in (*FIRST_SCREEN, "Round duration", "Worker round trip")}
    for query in queries(BOARD, values(federatedjob=job, span_seconds=3600, step_seconds=1)):
        if query.title not in shown or query.label is not None:
            continue
        for labels, value in prometheus.query(query.expr, START + seconds):
            name = query.legend
            for label, text in labels.items():
                name = name.replace(f"{{{{{label}}}}}", text)
            if "worker" in labels:
                name = (query.ref, labels["worker"])
            shown[query.title][name] = value
    return shown


def scrape_after(job, seconds):
    """Return the first time from then on at which the job is scraped."""
    interval = 1 if job == "seconds" else 30
    return interval * math.ceil(seconds / interval)


@pytest.mark.long
@pytest.mark.parametrize("job", LENGTHS)
def test_no_panel_of_the_first_screen_is_empty_after_round_1(prometheus, job):
    for tenths in range(10, 31):
        seconds = scrape_after(job, tenths / 10 * LENGTHS[job] + 0.001)
        shown = first_screen(prometheus, job, seconds)
        assert [title for title, series in shown.items() if not series] == [], seconds
        assert min(shown["Time left"].values()) >= 0, "it is unknown"


@pytest.mark.long
@pytest.mark.parametrize("rounds", [1.1, 1.6, 2.2])
@pytest.mark.parametrize("job", LENGTHS)
def test_the_times_of_the_first_screen_are_right(prometheus, job, rounds):
    length = LENGTHS[job]
    seconds = scrape_after(job, rounds * length)
    age = seconds % length
    shown = first_screen(prometheus, job, seconds)

    def close_to(expected):
        return pytest.approx(expected, rel=0.05)

    assert shown["Round duration"] == close_to({"last": length, "usual": length, "open": age})
    trips = [share * length for share in SHARES]
    assert shown["Worker round trip"] == close_to(
        {"fastest": min(trips), "median": median(trips), "slowest": max(trips)}
    )
    assert shown["Time left"] == close_to(
        {"round": length - age, "job": TARGET_ROUNDS * length - seconds}
    )
    for index, trip in enumerate(trips):
        worker = f"worker-{index}"
        assert shown["Slowest workers, time per epoch"]["A", worker] == close_to(trip)
        table = shown["Progress in the round"]
        assert table["A", worker] == close_to(min(age / trip, 1))
        assert table["B", worker] == (age < trip)
        assert table["C", worker] == close_to(max(trip - age, 0))


@pytest.mark.long
def test_the_time_left_is_known_early_in_a_long_first_round(prometheus):
    length = LENGTHS["hours"]
    shown = first_screen(prometheus, "hours", 2 * MINUTE)
    expected = {"round": length - 2 * MINUTE, "job": TARGET_ROUNDS * length}
    assert shown["Time left"] == pytest.approx(expected, rel=0.05)


@pytest.mark.long
def test_a_worker_that_was_lost_an_hour_ago_is_shown_with_its_last_progress(prometheus):
    table = first_screen(prometheus, "hours", 3.65 * LENGTHS["hours"])["Progress in the round"]
    awaited_and_lost = 2
    assert table["A", "worker-1"] == pytest.approx(0.4, abs=0.01)
    assert table["B", "worker-1"] == awaited_and_lost
    assert ("C", "worker-1") not in table


# -- the alerts ------------------------------------------------------------------------------------


@pytest.fixture(params=LENGTHS.values(), ids=LENGTHS)
def length(request):
    return request.param


def start_job(length, **quorum):
    return VirtualJob("job", length, MINUTE, TARGET_ROUNDS, quorum={"percent": 75, **quorum})


def history_of(job, minutes):
    """Return a job's samples in the notation of promtool."""
    history = []
    for series, samples in job.samples.items():
        words = []
        for time in range(0, (minutes + 1) * MINUTE, MINUTE):
            if time in samples:
                words.append(f"{samples[time]:f}")
            else:
                words.append("stale" if time - MINUTE in samples else "_")
        history.append({"series": series, "values": " ".join(words)})
    return history


def check_alerts(job, folder, *, until, quiet_until, firing=(), since=None):
    """Run a job on, and check its alerts. Times are seconds after its start.

    None fires up to ``quiet_until``. Those in ``firing`` do so without a break from ``since`` on.
    """
    job.run_until(until + MINUTE)
    end = int((START + until) // MINUTE)
    quiet_end = int((START + quiet_until) // MINUTE)
    any_alert = 'ALERTS{federatedjob="job", alertstate="firing"}'
    checks = [
        {
            "expr": f"count_over_time({any_alert}[{quiet_end}m])",
            "eval_time": f"{quiet_end}m",
            "exp_samples": [],
        }
    ]
    for alert in firing:
        minutes = int((until - since) // MINUTE)
        is_firing = f'count(ALERTS{{alertname="{alert}", alertstate="firing"}}) or vector(0)'
        checks.append(
            {
                "expr": f"min_over_time(({is_firing})[{minutes}m:1m])",
                "eval_time": f"{end}m",
                "exp_samples": [{"labels": "{}", "value": 1}],
            }
        )
    test = {"interval": "1m", "input_series": history_of(job, end), "promql_expr_test": checks}
    (folder / "test.json").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    promtool("test", "rules", folder / "test.json")


def a_while(length):
    """Return a time that outlasts two rounds, and every window of the rules."""
    return max(2 * length, 35 * MINUTE)


@pytest.mark.long
def test_a_job_that_is_well_raises_no_alert(length, tmp_path):
    end = a_while(length) + length / 2
    check_alerts(start_job(length), tmp_path, until=end, quiet_until=end)


@pytest.mark.long
def test_a_worker_that_crawls_stalls_the_round(length, tmp_path):
    job = start_job(length)
    job.run_until(length / 2)
    job.seconds[3] = 10**7  # from round 2 on
    due = length + max(3 * length, 2 * MINUTE)
    check_alerts(
        job,
        tmp_path,
        quiet_until=due,
        firing=["FedCoreRoundStalled"],
        since=due + 3 * MINUTE,
        until=due + 120 * MINUTE,
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("silent", "firing"),
    [
        ({0}, ["FedCoreWorkerLost", "FedCoreQuorumAtRisk"]),
        ({0, 1}, ["FedCoreWorkerLost", "FedCoreQuorumLost"]),
    ],
    ids=["one", "two"],
)
def test_workers_that_stay_away(length, tmp_path, silent, firing):
    job = start_job(length, lossGracePeriodSeconds=0)
    lost_at = 1.2 * length
    job.run_until(lost_at)
    job.silent = silent
    check_alerts(
        job,
        tmp_path,
        quiet_until=lost_at,
        firing=firing,
        since=lost_at + 8 * MINUTE,
        until=lost_at + a_while(length),
    )


@pytest.mark.long
def test_half_of_the_workers_are_late_in_every_round(length, tmp_path):
    job = start_job(length, percent=50, graceSeconds=0)
    job.seconds[2:] = [0.95 * length, length]
    # Rounds end with worker-1, and the first late updates arrive during round 2.
    second_close = 2 * SHARES[1] * length
    since = second_close + 32 * MINUTE
    check_alerts(
        job,
        tmp_path,
        quiet_until=second_close,
        firing=["FedCoreStaleUpdates"],
        since=since,
        until=since + a_while(length),
    )


@pytest.mark.long
def test_a_worker_is_rejected_in_every_round(length, tmp_path):
    job = start_job(length)
    job.rejected.add(0)
    first_rejection = SHARES[0] * length
    check_alerts(
        job,
        tmp_path,
        quiet_until=first_rejection - 1,
        firing=["FedCoreUpdatesRejected"],
        since=first_rejection + 2 * MINUTE,
        until=first_rejection + a_while(length),
    )
