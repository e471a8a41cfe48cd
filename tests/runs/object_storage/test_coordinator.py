"""The coordinator in this process, with a store in memory: nothing that workers or supervisors see
gets ahead of the bucket.
"""

import asyncio
import json
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp

import obstore
import pytest
from obstore.exceptions import GenericError
from safetensors.numpy import load, save

from fedcore.cli.main import app
from fedcore.cli.process_command import make_site_service
from fedcore.coordinator import main, serving
from fedcore.coordinator.config import CoordinatorOptions
from fedcore.coordinator.job_file import read_job_input
from fedcore.coordinator.storage import bucket_storage, bucket_wait
from fedcore.http_server.server import HttpServer
from fedcore.protocol.progress_response import Progress
from fedcore.protocol.run_files import EVENTS, MODEL, SUMMARY
from fedcore.runs.failure_logs import read_failure_logs
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.download import download_failure_logs
from fedcore.runs.object_storage.manifest import MANIFEST, PARTS, Manifest
from fedcore.runs.object_storage.working_copy import WorkingCopy
from support.coordinator import KEY, Coordinator, Worker, model, token_of
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.waiting import eventually

URL = "s3://bucket/run"
pytestmark = pytest.mark.usefixtures("memory")


@pytest.fixture(autouse=True)
def _in_a_thread(monkeypatch):
    """Only the main thread can handle signals.

    A test stops a coordinator through its future instead.
    """

    def watch_signals(_coordinator):
        Pod.newest.restored = len(Pod.newest.events("listening"))
        Pod.newest.stopped = asyncio.get_running_loop().create_future()
        return Pod.newest.stopped

    monkeypatch.setattr(serving.Coordinator, "_watch_signals", watch_signals)


def coordinate(options):
    return main.run(options, make_site_service)


class Pod:
    """A coordinator with an empty disk and a termination file."""

    newest = None

    def __init__(self, folder, rounds=2, **given):
        folder.mkdir()
        spec = {
            "rounds": rounds,
            "task": {"entrypoint": "a:b"},
            "workers": {"replicas": 1},
            "coordinator": {"checkpoint": {"url": URL}},
        }
        (folder / "job.json").write_text(
            json.dumps({"name": "study", "uid": "first", "spec": spec, **given})
        )
        (folder / "key").write_text(KEY)
        paths = {"job": "job.json", "run_dir": "run", "token_key": "key", "termination_file": "end"}
        paths = {option: folder / name for option, name in paths.items()}
        self.options = CoordinatorOptions(
            **paths, host="127.0.0.1", port=0, metrics_port=0, bucket_retry_seconds=0
        )
        self.stopped, self.restored, Pod.newest = None, 0, self

    @property
    def termination(self):
        return json.loads(self.options.termination_file.read_text())

    def events(self, name):
        path = self.options.run_dir / EVENTS
        return [
            event
            for event in (read_json_lines(path) if path.exists() else [])
            if event["event"] == name
        ]

    @contextmanager
    def running(self):
        """Yield a registered worker. ``exit_code`` is a future."""
        with ThreadPoolExecutor(1) as thread:
            self.exit_code = thread.submit(coordinate, self.options)
            eventually(
                lambda: (
                    self.exit_code.done()
                    or (self.stopped and len(self.events("listening")) > self.restored)
                )
            )
            server = Coordinator(
                None,
                self.options.run_dir,
                int(self.events("listening")[-1]["url"].rpartition(":")[2]),
                0,
            )
            try:
                yield Worker(server, 0).register()
            finally:
                for proxy in server.proxies:
                    proxy("close")()
                with suppress(RuntimeError):  # it has ended
                    self.stopped.get_loop().call_soon_threadsafe(self.stopped.set_result, None)


def answer(worker):
    """Do the next task with weights that are equal to its round, and return that round."""
    task = worker.task()
    assert task["kind"] in {"init", "train"}, task
    number = task["round"]
    assert (
        worker.deliver(
            number, task.get("base", {}).get("id", "") if number else "", save(model(number, 4))
        )
        == "accepted"
    )
    return number


def manifest():
    return Manifest.read(Bucket(URL, 0))[0]


def published_value():
    return load(Bucket(URL, 0).get(MODEL)[0])["weight"][0]


def complete(pod):
    with pod.running() as worker:
        rounds = [answer(worker)]
        while rounds[-1] < json.loads(pod.options.job.read_text())["spec"]["rounds"]:
            rounds.append(answer(worker))
        assert worker.task()["kind"] == "stop"
        assert pod.exit_code.result(HANG_SECONDS) == 0
    return rounds


class Outage:
    """Holds the puts for which ``applies`` is true until `end`, and then lets them fail."""

    def __init__(self, monkeypatch, applies):
        self.reached, self.end, self._put = threading.Event(), threading.Event(), obstore.put

        def put(store, key, content, **options):
            if not self.end.is_set() and applies(key, content):
                self.reached.set()
                assert self.end.wait(HANG_SECONDS)
                raise GenericError("connection refused")
            return self._put(store, key, content, **options)

        monkeypatch.setattr(obstore, "put", put)


def test_a_coordinator_says_that_its_bucket_is_blocked_and_starts_when_it_is_not(
    tmp_path, monkeypatch
):
    allowed, servers, head = threading.Event(), [], obstore.head

    def head_if_allowed(store, key):
        if not allowed.is_set():
            raise GenericError("connection refused")
        return head(store, key)

    def remember(*arguments, **options):
        servers.append(HttpServer(*arguments, **options))
        return servers[-1]

    def ask():
        try:
            eventually(lambda: servers and servers[0].port)
            with urllib.request.urlopen(
                f"{servers[0].url}/progress", timeout=HANG_SECONDS
            ) as response:
                return Progress.model_validate_json(response.read())
        finally:
            allowed.set()

    monkeypatch.setattr(obstore, "head", head_if_allowed)
    impatient = Pod(tmp_path / "impatient")
    assert coordinate(impatient.options) == 1
    assert impatient.termination["reason"] == "BucketUnavailable"
    assert "network policy" in impatient.termination["message"]
    monkeypatch.setattr(bucket_wait, "HttpServer", remember)
    pod = Pod(tmp_path / "patient")
    pod.options = pod.options.model_copy(update={"bucket_retry_seconds": 600})
    with ThreadPoolExecutor(1) as thread:
        asked = thread.submit(ask)
        assert complete(pod) == [0, 1, 2]
    said = asked.result()
    assert (said.uid, said.reason, said.message) == (
        "first",
        "BucketUnavailable",
        f"{URL} is unavailable: connection refused",
    )


def test_a_model_that_is_not_committed_is_not_served_and_its_round_is_repeated(
    tmp_path, monkeypatch
):
    outage = Outage(monkeypatch, lambda key, content: key == MANIFEST and b"000001.json" in content)
    pod = Pod(tmp_path / "old")
    with pod.running() as worker:
        assert [answer(worker), answer(worker)] == [0, 1]
        assert outage.reached.wait(HANG_SECONDS)
        assert (pod.options.run_dir / "versions" / "000001.json").exists()
        assert worker.poll(0.0)["kind"] == "wait"
        with pytest.raises(Exception, match="version 1 no longer exists"):
            worker.rpc.fedcore.weights(worker.session, 1)
        outage.end.set()
        assert pod.exit_code.result(HANG_SECONDS) == 1
    assert (pod.termination["final"], pod.termination["reason"]) == (False, "BucketUnavailable")
    assert pod.termination["message"] == f"{URL} is unavailable: connection refused"
    new = Pod(tmp_path / "new")
    assert complete(new) == [1, 2]
    assert new.events("run_started") == pod.events("run_started")
    assert not new.events("rolled_back")


def test_workers_are_not_told_of_an_end_that_is_not_committed(tmp_path, monkeypatch):
    outage = Outage(
        monkeypatch, lambda key, content: key == MANIFEST and SUMMARY.encode() in content
    )
    pod = Pod(tmp_path / "old", rounds=1)
    with pod.running() as worker, ThreadPoolExecutor(1) as thread:
        assert [answer(worker), answer(worker)] == [0, 1]
        assert outage.reached.wait(HANG_SECONDS)
        asking = thread.submit(worker.task)
        eventually(lambda: pod.events("run_finished"))
        outage.end.set()
        assert pod.exit_code.result(HANG_SECONDS) == 1
        assert isinstance(asking.exception(HANG_SECONDS), OSError)
    assert not pod.termination["final"]


def test_a_supervisor_is_told_of_the_end_only_when_the_results_are_published(tmp_path, monkeypatch):
    outage = Outage(monkeypatch, lambda key, _: key == MODEL)
    pod = Pod(tmp_path / "old", rounds=1)
    with pod.running() as worker:
        assert [answer(worker), answer(worker), worker.task()["kind"]] == [0, 1, "stop"]
        assert outage.reached.wait(HANG_SECONDS)
        assert not pod.options.termination_file.exists()
        outage.end.set()
        assert pod.exit_code.result(HANG_SECONDS) == 1
    assert not pod.termination["final"]
    bucket, key = (
        Bucket(URL, 0),
        f"{PARTS}/{manifest().files['versions/000001.safetensors'][0].key}",
    )
    weights = bucket.get(key)[0]
    bucket.put(key, weights[:-1] + b"!")
    assert (coordinate(Pod(tmp_path / "damaged", rounds=1).options), bucket.get(MODEL)) == (2, None)
    bucket.put(key, weights)
    new = Pod(tmp_path / "new", rounds=1)
    assert coordinate(new.options) == 0
    assert (new.termination["final"], new.termination["artifact"], published_value()) == (
        True,
        f"{URL}/{MODEL}",
        1,
    )


def test_an_idle_coordinator_commits_its_events_and_notices_its_successor(tmp_path, monkeypatch):
    monkeypatch.setattr(bucket_storage, "EVENTS_SECONDS", 0.02)
    old = Pod(tmp_path / "old")
    with old.running():
        eventually(
            lambda: (
                sum(part.size_bytes for part in manifest().files[EVENTS])
                == (old.options.run_dir / EVENTS).stat().st_size
            )
        )
        new = Pod(tmp_path / "new")
        with new.running():
            assert old.exit_code.result(HANG_SECONDS) == 2
    assert (old.termination["final"], old.termination["reason"]) == (False, "Superseded")
    assert len(new.events("worker_registered")) == 2


def test_a_job_that_is_created_again_continues_the_run_and_can_be_continued(tmp_path):
    assert complete(Pod(tmp_path / "first", rounds=1)) == [0, 1]
    assert complete(Pod(tmp_path / "continued", rounds=2, continuations=1)) == [2]
    assert complete(Pod(tmp_path / "longer", rounds=3, uid="third")) == [3]
    assert complete(Pod(tmp_path / "again", rounds=4, uid="third", continuations=1)) == [4]
    assert published_value() == 4


def test_a_job_that_is_created_again_takes_over_an_unfinished_run(tmp_path):
    with Pod(tmp_path / "first").running() as worker:
        assert [answer(worker), answer(worker), worker.task()["round"]] == [0, 1, 2]
    assert complete(Pod(tmp_path / "second", uid="second")) == [2]
    assert coordinate(Pod(tmp_path / "restarted", uid="second").options) == 0
    assert coordinate(Pod(tmp_path / "replaced").options) == 2


@pytest.mark.parametrize(
    "first", [pytest.param("first", id="another job"), pytest.param("", id="a local run")]
)
def test_a_new_job_that_would_not_train_is_refused_until_it_has_more_rounds(tmp_path, first):
    complete(Pod(tmp_path / "first", rounds=1, uid=first))
    before = manifest()
    for continuations in (0, 1):
        idle = Pod(
            tmp_path / f"idle-{continuations}", rounds=1, uid="second", continuations=continuations
        )
        assert (coordinate(idle.options), idle.termination["reason"]) == (2, "PrefixInUse")
        assert f"{URL} contains a run that has completed its 1 round" in idle.termination["message"]
        assert not (idle.options.run_dir / MODEL).exists()
    assert manifest() == before
    assert complete(Pod(tmp_path / "longer", rounds=2, uid="second", continuations=2)) == [2]


def test_a_new_job_does_not_take_over_a_run_that_stopped_early(tmp_path):
    first = Pod(tmp_path / "first", rounds=1)
    complete(first)
    events = first.options.run_dir / EVENTS
    events.write_text(events.read_text().replace('"Completed"', '"TargetReached"'))
    with closing(WorkingCopy(Bucket(URL, 0), tmp_path)) as copy:
        copy.take_over(read_job_input(first.options.job).job)
        events.replace(tmp_path / EVENTS)
        copy.commit()
    new = Pod(tmp_path / "new", rounds=2, uid="second")
    assert (coordinate(new.options), new.termination["reason"]) == (2, "PrefixInUse")
    assert "a run of another job that has stopped early" in new.termination["message"]


@pytest.mark.parametrize("rounds", [1, 2])
def test_a_new_job_with_other_code_is_refused(tmp_path, rounds):
    complete(Pod(tmp_path / "first", rounds=1, code="image=a"))
    before = manifest()
    for continuations in (0, 1):
        other = Pod(
            tmp_path / f"other-{continuations}",
            rounds,
            uid="second",
            code="image=b",
            continuations=continuations,
        )
        assert coordinate(other.options) == 2
        assert (
            f"{URL} contains a run with different code (image=a, not image=b); this job cannot "
            "continue it" in other.termination["message"]
        )
        assert other.termination["reason"] == "PrefixInUse"
    assert manifest() == before


@pytest.mark.long
@pytest.mark.parametrize("uid", ["first", "created again"])
def test_a_job_continues_its_run_with_other_code_and_the_run_records_that(tmp_path, uid):
    with Pod(tmp_path / "first", rounds=1, code="image=a").running() as worker:
        assert [answer(worker), worker.task()["round"]] == [0, 1]
    assert complete(Pod(tmp_path / "same", rounds=1, uid=uid, code="image=a")) == [1]
    assert complete(
        Pod(tmp_path / "changed", rounds=2, uid=uid, code="image=b", continuations=1)
    ) == [2]
    last = Pod(tmp_path / "unchanged", rounds=3, uid=uid, code="image=b", continuations=2)
    assert complete(last) == [3]
    assert [event["code"] for event in last.events("run_started")] == ["image=a"]
    assert [
        (event["round"], event["previous"], event["code"]) for event in last.events("code_changed")
    ] == [(2, "image=a", "image=b")]
    assert (
        coordinate(Pod(tmp_path / "old code", rounds=3, uid="third", code="image=a").options) == 2
    )


def test_code_that_would_not_train_does_not_succeed_with_the_old_model(tmp_path):
    complete(Pod(tmp_path / "first", rounds=1, code="image=a"))
    idle = Pod(tmp_path / "idle", rounds=1, code="image=b", continuations=1)
    assert coordinate(idle.options) == 2
    assert (
        f"code would not run, because {URL} contains a run that has completed its 1 round"
        in idle.termination["message"]
    )
    assert complete(Pod(tmp_path / "longer", rounds=2, code="image=b", continuations=2)) == [2]


@pytest.mark.parametrize(
    ("suffix", "damage"),
    [("safetensors", "flipped"), ("safetensors", "missing"), ("json", "missing")],
)
def test_a_damaged_object_is_a_damaged_checkpoint(tmp_path, suffix, damage):
    with Pod(tmp_path / "old").running() as worker:
        assert [answer(worker), answer(worker), worker.task()["round"]] == [0, 1, 2]
    bucket, key = Bucket(URL, 0), f"{PARTS}/{manifest().files[f'versions/000001.{suffix}'][0].key}"
    if damage == "missing":
        bucket.delete([key])
    else:
        bucket.put(key, bucket.get(key)[0][:-1] + b"!")
    new = Pod(tmp_path / "new")
    assert complete(new) == [1, 2]
    assert [event["version"] for event in new.events("rolled_back")] == [0]


def test_why_explains_a_run_that_has_not_ended(tmp_path, capsys):
    with Pod(tmp_path / "old").running() as worker:
        assert [answer(worker), answer(worker), worker.task()["round"]] == [0, 1, 2]
    app(["why", URL], standalone_mode=False)
    said = " ".join(capsys.readouterr().out.split())
    assert said.startswith(
        f"{URL} has completed 1 of 2 rounds, and has not ended. Its coordinator last wrote"
    )


def test_a_failed_workers_log_stays_in_the_bucket_for_its_own_job(tmp_path):
    def download(uid):
        folder = Path(mkdtemp(dir=tmp_path))
        download_failure_logs(URL, uid, folder)
        return read_failure_logs(folder)

    with Pod(tmp_path / "first").running() as worker:
        worker.rpc.fedcore.keep_log(token_of(0), b"the error")
        assert download("first") == {(0, 1): ["the error"]}, "before the call has returned"
    complete(Pod(tmp_path / "restarted"))
    assert download("first") == {(0, 1): ["the error"]}
    assert download("second") == {}

    complete(Pod(tmp_path / "second", rounds=3, uid="second"))
    assert download("second") == {}
