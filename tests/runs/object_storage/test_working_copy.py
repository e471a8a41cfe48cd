"""Taking over, committing, restoring and publishing, with faults at single requests."""

import json
import operator
import os
from contextlib import ExitStack

import obstore
import pytest
from obstore.exceptions import GenericError

from fedcore.jobs.local.bucket import open_working_copy
from fedcore.protocol.run_files import EVENTS, JOB, LEDGER, MODEL, STATE, SUMMARY, VERSIONS
from fedcore.runs.directory import RunDirectoryError
from fedcore.runs.object_storage import working_copy
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.download import download_run
from fedcore.runs.object_storage.errors import (
    BucketError,
    BucketUnavailableError,
    PrefixInUseError,
    SupersededError,
)
from fedcore.runs.object_storage.manifest import MANIFEST, PARTS, Manifest, stored_files
from fedcore.runs.object_storage.working_copy import WorkingCopy
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.loading import InvalidJobError, dump_job, parse_job
from support.checkpoints import write_checkpoint
from support.events import event_line
from support.messenger import Transcript

URL = "s3://bucket/run"
pytestmark = pytest.mark.usefixtures("memory")


def make_job(name="study", url=URL, **spec):
    spec = {
        "rounds": 5,
        "task": {"entrypoint": "a:b"},
        "workers": {"replicas": 2},
        "coordinator": {"checkpoint": {"url": url}},
        **spec,
    }
    return parse_job(
        {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}, "spec": spec},
        source="job",
    )


class Machine:
    """A coordinator, reduced to what it does to its files."""

    def __init__(self, folder, retry_seconds):
        folder.mkdir(exist_ok=True)
        self.folder, self.bucket = folder, Bucket(URL, retry_seconds)
        self.copy = WorkingCopy(self.bucket, folder)
        self.copy._pruning.submit = operator.call  # at once instead of in the background

    def start(self, job=None):
        self.copy.take_over(job or make_job())
        self.begin(job)
        self.copy.commit()
        return self

    def begin(self, job=None):
        self.write(JOB, dump_job(job or make_job()).encode())
        if not (self.folder / EVENTS).exists():
            self.write(EVENTS, event_line("run_started", run_id=self.folder.name))

    def write(self, name, content):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_bytes(content)

    def append(self, name, content):
        with (self.folder / name).open("ab") as file:
            file.write(content)

    def close_round(self, number, weights=None):
        write_checkpoint(self.folder / VERSIONS, number, weights or os.urandom(250))
        for path in (self.folder / VERSIONS).glob(f"{number - 2:06d}.*"):
            path.unlink()
        self.append(EVENTS, event_line("worker_left", worker=f"worker-{number}"))
        self.copy.commit([VERSIONS])

    def end(self, number, weights):
        self.close_round(number, weights)
        (self.folder / MODEL).unlink(missing_ok=True)
        self.write(SUMMARY, json.dumps({"rounds_completed": number}).encode())
        self.copy.commit()

    @property
    def files(self):
        return {name: (self.folder / name).read_bytes() for name in stored_files(self.folder)}


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(working_copy, "PART_BYTES", 100)
    with ExitStack() as stack:

        def make(name, retry_seconds=60):
            made = Machine(tmp_path / name, retry_seconds)
            stack.callback(made.copy.close)
            return made

        yield make


@pytest.fixture
def intercept(monkeypatch):
    """Return a function that lets ``fault(send)`` handle the next put of a key."""
    put, faults = obstore.put, {}

    def intercepted(store, key, content, **options):
        return faults.pop(key, lambda send: send())(lambda: put(store, key, content, **options))

    monkeypatch.setattr(obstore, "put", intercepted)
    return faults.__setitem__


def objects():
    bucket = Bucket(URL, 0)
    return {key: bucket.get(key)[0] for key in bucket.keys()}  # noqa: SIM118 - not a dict


def fail(_send):
    raise GenericError("connection refused")


def lose_response(send):
    send()
    raise GenericError("connection reset")


def test_a_new_machine_gets_all_that_was_committed_and_nothing_else(machine):
    old = machine("old").start()
    for name in (LEDGER, "masked-sum/words", "results/table.csv", f"{VERSIONS}/000001.optimizer"):
        old.write(name, name.encode() * 20 + b"\n")
    old.write("results/empty.txt", b"")
    old.write("spool/upload", b"an update")
    old.copy.commit()
    old.close_round(1)
    committed = old.files
    old.write(f"{VERSIONS}/000002.json", b"{}")
    old.append(EVENTS, event_line("worker_left", worker="late"))
    new = machine("new").start()
    assert new.files == committed
    assert len(committed) == 9
    assert not (new.folder / "spool").exists()


def test_a_stale_directory_is_replaced_by_the_bucket(machine):
    first = machine("first").start()
    first.close_round(1)
    second = machine("second").start()
    second.close_round(2)
    with pytest.raises(SupersededError):
        first.close_round(2)
    with pytest.raises(SupersededError):
        first.close_round(3)
    first.write(f"{VERSIONS}/000002.step", b"a delta to the wrong model")
    assert machine("first").start().files == second.files
    assert not list(first.folder.rglob("*.step"))


def test_a_local_charge_is_not_refunded(machine):
    old = machine("old").start()
    old.write(LEDGER, b"first\n")
    old.close_round(1)
    old.append(LEDGER, b"second\n")
    machine("old").start()
    assert machine("new").start().files[LEDGER] == b"first\nsecond\n"


def test_a_predecessor_can_neither_commit_nor_publish_nor_delete(machine):
    old = machine("old").start()
    old.end(1, b"old")
    new = machine("new").start()
    new.end(2, b"new")
    new.copy.publish()
    new.copy.close()
    before = objects()
    for write in (lambda: old.close_round(3), old.copy.commit, old.copy.publish):
        with pytest.raises(SupersededError, match=f"another coordinator has taken over {URL}"):
            write()
    old.copy._prune_unlisted()
    old.copy.close()
    assert objects() == before


def test_a_predecessor_that_stalls_while_it_publishes_does_not_overwrite_results(
    machine, intercept
):
    old = machine("old").start()
    old.end(1, b"old")

    def stall(send):
        new = machine("new").start()
        new.end(2, b"new")
        new.copy.publish()
        return send()

    intercept(MODEL, stall)
    with pytest.raises(SupersededError):
        old.copy.publish()
    assert (objects()[MODEL], json.loads(objects()[SUMMARY])) == (b"new", {"rounds_completed": 2})


def test_a_pod_that_starts_after_its_successor_does_not_take_over(machine):
    later = machine("later")
    later.copy.take_over(make_job(), ("uid", 3))
    with pytest.raises(SupersededError, match="a later coordinator"):
        machine("earlier").copy.take_over(make_job(), ("uid", 2))
    later.copy.commit()
    machine("created again").copy.take_over(make_job(), ("another uid", 1))


def test_a_successor_publishes_what_a_crash_has_left_unpublished(machine):
    machine("old").start().end(1, b"weights")
    assert MODEL not in objects()
    machine("new").copy.take_over(make_job())
    assert objects()[MODEL] == b"weights"


def test_a_commit_during_a_takeover_is_not_lost(machine, intercept):
    old = machine("old").start()
    intercept(MANIFEST, lambda send: (old.close_round(1), send())[1])
    assert machine("new").start().files == old.files
    assert f"{VERSIONS}/000001.json" in old.files


@pytest.mark.long
@pytest.mark.parametrize("fault", [fail, lose_response])
def test_failed_and_ambiguous_requests_are_repeated(machine, intercept, fault):
    intercept(MANIFEST, fault)
    old = machine("old").start()
    for key in (MANIFEST, f"{PARTS}/1-{next(old.copy._serials) + 1}", MODEL):
        intercept(key, fault)
    old.end(1, b"weights")
    old.copy.publish()
    assert objects()[MODEL] == b"weights"
    assert machine("new").start().files == old.files


def test_a_commit_that_arrives_after_it_was_given_up_is_no_successor(machine, intercept):
    old, delayed = machine("old", retry_seconds=0).start(), []
    intercept(MANIFEST, lambda send: fail(delayed.append(send)))
    with pytest.raises(BucketUnavailableError, match=f"{URL} is unavailable: connection refused"):
        old.close_round(1)
    delayed[0]()
    old.close_round(2)
    assert machine("new").start().files == old.files


def test_only_listed_parts_remain_and_a_retained_version_is_stored_once(machine, intercept):
    old = machine("old", retry_seconds=0).start()
    old.close_round(1, b"b" * 100)
    (old.folder / VERSIONS / "retained").mkdir()
    os.link(
        old.folder / VERSIONS / "000001.safetensors",
        old.folder / VERSIONS / "retained" / "000001.safetensors",
    )
    old.close_round(2)
    assert list(objects().values()).count(b"b" * 100) == 1
    old.close_round(3)
    assert objects().keys() == {MANIFEST, *old.copy.manifest.keys}
    intercept(MANIFEST, fail)
    with pytest.raises(BucketUnavailableError):
        old.close_round(4)
    new = machine("new").start()
    new.copy.close()
    assert objects().keys() == {MANIFEST, *new.copy.manifest.keys}
    assert new.files[f"{VERSIONS}/retained/000001.safetensors"] == b"b" * 100


def test_a_log_of_many_commits_is_sent_a_few_times_and_has_few_parts(machine, monkeypatch):
    monkeypatch.setattr(working_copy, "PART_BYTES", 2**22)
    old, sent = machine("old").start(), []
    put = old.bucket.put
    monkeypatch.setattr(
        old.bucket, "put", lambda key, content: (sent.append(len(content)), put(key, content))
    )
    for number in range(500):
        old.append(EVENTS, b"x" * (500 - number) + b"\n")
        old.copy.commit(())
        assert len(old.copy.manifest.files[EVENTS]) <= 12
    # Sending the whole file each time would take 330 times its size.
    assert sum(sent) < 10 * len(old.files[EVENTS])
    complete = old.files
    old.append(EVENTS, b'{"torn')
    old.copy.commit(())
    assert machine("new").start().files == complete


def test_a_log_may_be_shortened_at_a_start(machine):
    old = machine("old").start()
    first = old.files[EVENTS]
    old.close_round(1)
    old.write(EVENTS, first + b"continued\n")
    old.copy.commit()
    assert machine("new").start().files[EVENTS] == first + b"continued\n"


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (
            make_job("other"),
            f'{URL} contains a run of "study", not of "other"; start a new run in another prefix',
        ),
        (make_job(seed=7), "with a different spec.seed"),
    ],
)
def test_another_job_is_refused_and_the_running_one_goes_on(machine, job, message):
    old = machine("old").start()
    before = objects()
    with pytest.raises(PrefixInUseError, match=message):
        machine("new").start(job)
    assert objects() == before
    old.close_round(1)


def test_a_prefix_with_other_objects_is_refused(machine):
    Bucket(URL, 0).put(MODEL, b"someone's model")
    with pytest.raises(PrefixInUseError, match=rf"not empty \({MODEL}\)"):
        machine("new").start()
    assert objects() == {MODEL: b"someone's model"}


@pytest.mark.parametrize("problem", ["another run", "continued without the bucket"])
def test_local_checkpoints_that_the_bucket_never_had_are_not_deleted(machine, problem):
    old = machine("old").start()
    local = machine("local") if problem == "another run" else old
    local.begin(make_job(url=URL if problem == "another run" else None))
    local.write(f"{VERSIONS}/000009.json", b"{}")
    before = local.files
    with pytest.raises(BucketError, match="has checkpoints that are not from"):
        machine(local.folder.name).start()
    assert local.files == before


def test_a_local_run_moves_to_an_empty_location(machine):
    local = machine("local")
    local.begin(make_job(url=None))
    local.write(f"{VERSIONS}/000009.json", b"{}")
    local.start()
    assert machine("new").start().files[f"{VERSIONS}/000009.json"] == b"{}"


@pytest.mark.parametrize("ignored", [str, dict], ids=["If-None-Match", "If-Match"])
def test_a_store_that_ignores_a_condition_is_refused(machine, monkeypatch, ignored):
    def put(*arguments, mode=None, put=obstore.put, **options):
        return put(*arguments, mode=None if isinstance(mode, ignored) else mode, **options)

    monkeypatch.setattr(obstore, "put", put)
    with pytest.raises(BucketError, match="ignores conditional writes"):
        machine("new").start()
    assert objects() == {}


@pytest.mark.parametrize("name", [JOB, LEDGER, MANIFEST])
def test_damage_that_no_older_checkpoint_makes_up_for_is_refused(machine, name):
    old = machine("old").start()
    old.write(LEDGER, b"a charge\n")
    old.close_round(1)
    key = MANIFEST if name == MANIFEST else f"{PARTS}/{old.copy.manifest.files[name][0].key}"
    old.bucket.put(key, objects()[key].replace(b"a", b"b", 1))
    with pytest.raises(BucketError, match=f"{URL}/{key}.* damaged"):
        machine("new").start()


def test_a_manifest_cannot_name_files_outside_the_run_directory():
    with pytest.raises(ValueError, match="should match pattern"):
        Manifest.model_validate({"files": {"results/../../outside": []}})


def test_a_reader_follows_a_coordinator_that_prunes(machine, monkeypatch, tmp_path):
    old = machine("old").start()
    old.close_round(1)
    rounds = [2, 3]

    def get(store, key, get=obstore.get):
        while key != MANIFEST and rounds:
            number = rounds.pop(0)
            old.close_round(number, f"version {number}".encode())
        return get(store, key)

    monkeypatch.setattr(obstore, "get", get)
    monkeypatch.setattr("fedcore.runs.object_storage.download.CONCURRENT_REQUESTS", 1)
    (tmp_path / "copy").mkdir()
    download_run(URL, tmp_path / "copy", models=True)
    assert (tmp_path / "copy" / MODEL).read_bytes() == b"version 3"
    old.close_round(4)


def test_a_local_run_does_not_continue_without_the_ledgers_of_its_workers(machine, tmp_path):
    job = make_job(privacy={"epsilon": 3.0})
    old = machine("old").start(job)
    with pytest.raises(RunDirectoryError, match="original directory to `fedcore resume`"):
        open_working_copy(job, URL, None, tmp_path / "runs", Transcript())
    old.close_round(1)
    (old.folder / STATE).mkdir()
    open_working_copy(job, URL, old.folder, tmp_path / "runs", Transcript()).close()


@pytest.mark.parametrize(
    "url",
    [
        "s3://bucket",
        "s3://bucket/",
        "gs://bucket/run",
        "s3://bucket/../run",
        "s3://bucket//run",
        "s3://B/run",
    ],
)
def test_invalid_urls(url):
    with pytest.raises(InvalidJobError, match="must be s3://BUCKET/PREFIX"):
        make_job(url=url)
