"""Uploads in several requests, as docs/reference/protocol.md describes them, against a real
coordinator.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import math
import socket
import termios
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from copy import copy
from functools import partial

import numpy as np
import pytest
import xxhash
from safetensors.numpy import load, save

from fedcore.cli.process_command import make_site_service
from fedcore.coordinator import runtime, serving, start_or_resume
from fedcore.coordinator.config import CoordinatorOptions
from fedcore.coordinator.server.limits import Limits
from fedcore.coordinator.storage import room
from fedcore.coordinator.storage.spool import Spool
from fedcore.protocol.run_files import MODEL, SPOOL
from support.coordinator import (
    JOB,
    KEY,
    Coordinator,
    Worker,
    model,
    start_coordinator,
    stop_coordinator,
)
from support.limits import HANG_SECONDS
from support.waiting import eventually

pytestmark = pytest.mark.long

WORKERS = Limits().upload_slots + 2
VALUES = 9_000_000
"""More than the spool keeps in memory."""


class Upload:
    def __init__(self, worker, task, body):
        self.worker, self.body, self.digest = worker, body, xxhash.xxh3_128_hexdigest(body)
        self.round, self.base = task["round"], task.get("base", {}).get("id", "")

    def begin(self, method, length, **headers):
        connection = self.worker.coordinator.http(60)
        connection.putrequest(
            method, f"/v1/uploads/{self.round}" + f"/{self.digest}" * (method != "PUT")
        )
        common = {
            "Authorization": f"Bearer {self.worker.session}",
            "Fedcore-Base": self.base,
            "Content-Length": length,
        }
        report = {"Fedcore-Report": json.dumps({"base": self.base, "samples": 100})}
        for name, value in (
            common | report | {name.replace("_", "-"): value for name, value in headers.items()}
        ).items():
            connection.putheader(name, value)
        connection.endheaders()
        return connection

    def interrupt(self, size):
        """Send the beginning of the body, and return the open connection once the coordinator
        receives it.
        """
        connection = self.begin(
            "PUT", len(self.body), Fedcore_Digest=self.digest, Expect="100-continue"
        )
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")
        connection.send(self.body[:size])
        return closing(connection)

    def patch(self, start, stop=None, **headers):
        """Return the status, and the offset or else the result."""
        part = self.body[start:stop]
        with closing(
            self.begin(
                "PATCH",
                len(part),
                **{"Upload_Offset": start, "Upload_Length": len(self.body), **headers},
            )
        ) as connection:
            connection.send(part)
            response = connection.getresponse()
            offset = response.headers["Upload-Offset"]
            return response.status, json.load(response)["result"] if offset is None else int(offset)

    def offset(self):
        with closing(self.begin("HEAD", 0)) as connection:
            response = connection.getresponse()
            assert (response.status, response.headers["Cache-Control"]) == (204, "no-store")
            return int(response.headers["Upload-Offset"])


def open_round(tmp_path, workers, values):
    job = JOB.replace("replicas: 2", f"replicas: {workers}").replace(
        "percent: 100", "percent: 1, graceSeconds: 0"
    )
    coordinator = start_coordinator(tmp_path, job.replace("rounds: 2", "rounds: 100"))
    try:
        everyone = [Worker(coordinator, index).register() for index in range(workers)]
        initial = Upload(everyone[0], everyone[0].task(), save(model(values=values)))
        assert initial.patch(0, 5) == (204, 5)
        assert initial.patch(5) == (201, "accepted")
        yield everyone
    finally:
        stop_coordinator(coordinator)


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    """Workers of a job in which the first update closes the round."""
    yield from open_round(tmp_path_factory.mktemp("job"), WORKERS, 200_000)


def update(worker, values=200_000):
    task = worker.task()
    return Upload(worker, task, save(model(task["round"] + worker.index / 16, values)))


def assert_counted(upload):
    assert upload.worker.task()["round"] == upload.round + 1
    with closing(upload.worker.coordinator.http(60)) as connection:
        connection.request(
            "GET",
            f"/v1/weights/{upload.round}",
            headers={"Authorization": f"Bearer {upload.worker.session}"},
        )
        assert (
            load(connection.getresponse().read())["weight"] == load(upload.body)["weight"]
        ).all()


@pytest.mark.linux
@pytest.mark.parametrize("size", [3, 1001, 600_003])
def test_an_upload_continues_after_its_last_byte_although_the_coordinator_still_waits_for_more(
    workers, size
):
    upload = update(workers[0])
    with upload.interrupt(size) as connection:
        # All bytes are acknowledged.
        eventually(lambda: fcntl.ioctl(connection.sock, termios.TIOCOUTQ, bytes(4)) == bytes(4))
        assert upload.offset() == size
    assert upload.patch(size) == (201, "accepted")
    assert_counted(upload)


def test_a_short_part_is_kept_as_far_as_it_has_arrived(workers):
    upload = update(workers[0])
    with closing(
        upload.begin("PATCH", 100, Upload_Offset=0, Upload_Length=len(upload.body))
    ) as connection:
        connection.send(upload.body[:37])
        connection.sock.shutdown(socket.SHUT_WR)
        assert connection.sock.recv(1) == b""
    assert upload.offset() == 37
    assert upload.patch(37) == (201, "accepted")
    assert_counted(upload)


def test_a_wrong_offset_is_corrected_and_loses_nothing(workers):
    upload = update(workers[0])
    assert upload.patch(10, 20) == (409, 0)
    assert upload.patch(0, 500) == (204, 500)
    assert upload.patch(0, 500) == upload.patch(499, 600) == upload.patch(501, 600) == (409, 500)
    assert upload.patch(500) == (201, "accepted")
    assert_counted(upload)


def test_an_upload_outlives_its_session(workers):
    upload = update(workers[0])
    assert upload.patch(0, 500) == (204, 500)
    workers[0].register()
    assert upload.patch(500) == (201, "accepted")
    assert_counted(upload)


def test_other_bytes_never_complete_an_upload(workers):
    """Swapped words would pass the checksum of a plain upload."""
    upload = Upload(
        workers[0],
        workers[0].task(),
        save({**model(), "weight": np.arange(200_000, dtype=np.float32)}),
    )
    right = upload.body
    assert upload.patch(0, 500) == (204, 500)
    upload.body = right[:-16] + right[-8:] + right[-16:-8]
    assert upload.patch(500) == (503, "busy")
    assert (upload.offset(), workers[0].task()["round"]) == (0, upload.round)
    upload.body = right
    assert upload.patch(0) == (201, "accepted")


def test_an_upload_belongs_to_its_worker_round_and_digest(workers):
    upload = update(workers[0])
    assert upload.patch(0, 500) == (204, 500)
    for name, value in {
        "worker": workers[1],
        "round": upload.round + 1,
        "digest": "0" * 32,
    }.items():
        other = copy(upload)
        setattr(other, name, value)
        assert other.offset() == 0
        assert other.patch(500, 600) == (409, "stale" if name == "round" else 0)
    assert upload.offset() == 500
    assert upload.patch(500, 600, Upload_Length=len(upload.body) + 8) == (409, 0)
    assert upload.offset() == 0


@pytest.mark.parametrize(
    "headers",
    [
        {"Upload_Offset": "-1"},
        {"Upload_Offset": ""},
        {"Upload_Length": "1e9"},
        {"Upload_Length": 9},
    ],
)
def test_invalid_positions_are_refused(workers, headers):
    assert update(workers[0]).patch(0, 10, **headers) == (400, "refused")


def test_the_first_part_is_checked_like_a_whole_upload(workers):
    assert update(workers[1]).patch(0, 10, Upload_Length=10**12) == (413, "rejected")
    assert update(workers[2], values=1000).patch(0, 500) == (422, "rejected")


def test_partial_uploads_hold_no_slot_and_end_with_their_round(workers):
    *paused, last = [update(worker) for worker in workers]
    assert [upload.patch(0, 500) for upload in paused] == [(204, 500)] * len(paused)
    assert last.patch(0) == (201, "accepted")
    assert_counted(last)
    assert [upload.offset() for upload in paused] == [0] * len(paused)
    assert paused[0].patch(500, 600) == (409, "stale")


def test_an_upload_that_is_interrupted_after_its_round_has_closed_is_not_kept(workers):
    late, punctual = update(workers[0]), update(workers[1])
    with late.interrupt(500):
        assert punctual.patch(0) == (201, "accepted")
        assert_counted(punctual)
        assert late.offset() == 0


@pytest.fixture
def large(tmp_path):
    yield from open_round(tmp_path, 2, VALUES)


def test_a_worker_has_one_partial_upload_on_disk_until_its_round_closes(large):
    def sizes():
        return [path.stat().st_size for path in (large[0].coordinator.run_dir / SPOOL).iterdir()]

    upload = update(large[0], VALUES)
    for number in range(1, 6):
        upload.digest = f"{number:032x}"
        assert upload.patch(0, 1000 * number) == (204, 1000 * number)
    assert sizes() == [5000]
    assert update(large[1], VALUES).patch(0) == (201, "accepted")
    assert large[1].task()["round"] == 2
    assert sorted(sizes()) == [0, len(upload.body)]


@pytest.mark.linux
@pytest.mark.parametrize(("spare_models", "admitted"), [(0.5, 13), (40, 15)])
def test_uploads_wait_if_more_of_them_would_fill_the_disk(
    tmp_path, monkeypatch, spare_models, admitted
):
    # The job needs room for 13 uploads and 5 checkpoints.
    limit = int((18 + spare_models) * 4 * VALUES)
    monkeypatch.setenv("FEDCORE_VOLUME_LIMITS", json.dumps({str(tmp_path / "run"): limit}))
    with contextmanager(open_round)(tmp_path, 15, VALUES) as everyone:
        uploads = [update(worker, VALUES) for worker in everyone]
        *paused, running, second_last, last = uploads
        for upload in paused:
            assert upload.patch(0, 1000) == (204, 1000)
        with running.interrupt(1000):
            eventually(lambda: len(list((tmp_path / "run" / SPOOL).iterdir())) == 13)
            answers = [upload.patch(0, 1000) for upload in (second_last, last)]
            assert answers == [(204, 1000) if admitted == 15 else (503, "busy")] * 2
        # Paused uploads keep their room, also while nothing else is under way.
        offset = running.offset()
        answer = last.patch(last.offset(), 2000)
        assert answer == ((204, 2000) if admitted == 15 else (503, "busy"))
        assert running.patch(offset) == (201, "accepted")


@pytest.fixture
def cramped(tmp_path, monkeypatch):
    """Yield 15 workers of a job that needs two updates, and has disk space for 13.

    Its coordinator runs in this process, so that a test can change its patience.
    """
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    # Small uploads go to the disk too.
    monkeypatch.setattr(room, "MEMORY_BYTES", 0)
    monkeypatch.setattr(start_or_resume, "Spool", partial(Spool, memory_bytes=0))
    limit = int(15.5 * 4 * 200_000)  # with two checkpoints
    monkeypatch.setenv("FEDCORE_VOLUME_LIMITS", json.dumps({str(run_dir): limit}))
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "a:b"},
        "workers": {"replicas": 15},
        "quorum": {"percent": 1, "minWorkers": 2, "graceSeconds": 0},
    }
    (tmp_path / "job.json").write_text(json.dumps({"name": "cramped", "spec": spec}))
    (tmp_path / "key").write_text(KEY)
    files = {"job": tmp_path / "job.json", "token_key": tmp_path / "key", "run_dir": run_dir}
    options = CoordinatorOptions(**files, host="127.0.0.1", port=0, metrics_port=0)
    coordinator = serving.Coordinator(options, make_site_service)
    loop = asyncio.new_event_loop()
    stopped = loop.create_future()
    monkeypatch.setattr(coordinator, "_watch_signals", lambda: stopped)

    with closing(loop), ThreadPoolExecutor(1) as thread:
        running = thread.submit(loop.run_until_complete, coordinator.run())
        eventually(lambda: "port" in coordinator.ports or (running.done() and running.result()))
        server = Coordinator(None, run_dir, coordinator.ports["port"], 0)
        try:
            everyone = [Worker(server, index).register() for index in range(15)]
            initial = Upload(everyone[0], everyone[0].task(), save(model(values=200_000)))
            assert initial.patch(0) == (201, "accepted")
            yield everyone
        finally:
            for proxy in server.proxies:
                proxy("close")()
            loop.call_soon_threadsafe(stopped.set_result, None)
            running.result(HANG_SECONDS)


@pytest.mark.parametrize("stall", ["pause", "no report"])
def test_uploads_that_have_stalled_give_way_to_others(cramped, monkeypatch, stall):
    monkeypatch.setattr(runtime, "STALLED_UPLOAD_SECONDS", math.inf)
    *stalled, first, second = [update(worker) for worker in cramped]
    for upload in stalled:
        if stall == "pause":
            assert upload.patch(0, 1000) == (204, 1000)
        else:
            assert upload.worker.put(upload.round, upload.base, upload.body)[0] == 201
    assert first.patch(0, 1000) == (503, "busy")

    monkeypatch.setattr(runtime, "STALLED_UPLOAD_SECONDS", 0)
    assert first.patch(0) == (201, "accepted")
    if stall == "pause":
        assert [upload.offset() for upload in stalled] == [0] + [1000] * 12
    assert second.patch(0) == (201, "accepted")
    assert second.worker.task()["kind"] == "stop"
    run_dir = second.worker.coordinator.run_dir
    assert load((run_dir / MODEL).read_bytes())["weight"][0] == 1 + 13.5 / 16
