"""A run copies the model at a URL once, and never takes another."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import save

from fedcore._util.files.fingerprint import hash_file
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.job_file import JobInput
from fedcore.coordinator.start_model.fetch import fetch_start_model
from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.events import RunStarted, ValuesAgreed
from fedcore.protocol.start_model import ModelLocation
from fedcore.runs.event_log import EventLog
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketError
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.loading import parse_job

pytestmark = pytest.mark.long

MODEL = save({"w": np.arange(5_000_000, dtype=np.float32)}, metadata={"note": "marker"})


def fetch(run_dir, source, location=None):
    task = {"entrypoint": "a:b", "initialWeights": source}
    spec = {"rounds": 1, "task": task, "workers": {"replicas": 1}}
    manifest = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "a"}, "spec": spec}
    options = SimpleNamespace(run_dir=run_dir, bucket_retry_seconds=5)
    job_input = JobInput(parse_job(manifest, "job"), start_model=location)
    return asyncio.run(fetch_start_model(options, job_input, None))


def test_a_run_that_has_started_takes_no_other_model(url, tmp_path):
    source = f"{url}/model"
    copy = tmp_path / "start.safetensors"
    with pytest.raises(BucketError, match=f"{source} does not exist"):
        fetch(tmp_path, source)

    Bucket(url, 5).put("model", MODEL)
    origin = fetch(tmp_path, source).origin
    assert copy.read_bytes() == MODEL, "with its metadata"
    assert origin.sha256 == hash_file(copy)
    log = EventLog(tmp_path)
    log.append(RunStarted(rounds=1, workers=1, required=1, started_from=origin))
    log.close()

    # A damaged copy is replaced, but only by the same model.
    copy.write_bytes(b"damaged")
    assert fetch(tmp_path, source).origin == origin
    Bucket(url, 5).put("model", b"another")
    assert fetch(tmp_path, source).origin == origin
    assert copy.read_bytes() == MODEL
    copy.unlink()
    with pytest.raises(StartupError, match="has been replaced"):
        fetch(tmp_path, source)


def test_the_hashes_of_sites_come_from_the_log_beside_a_jobs_model(url, tmp_path):
    location = ModelLocation(job="earlier", url=f"{url}/model.safetensors")
    Bucket(url, 5).put("model.safetensors", MODEL)
    assert fetch(tmp_path, "job:earlier", location).withheld is None

    values = AgreedValues(hashes={"classes": 16 * "0"}, is_in_model=False)
    padding = b" " * (8 * 2**20 - 20) + b"\n"  # the event is then in two pieces
    Bucket(url, 5).put("events.jsonl", padding + ValuesAgreed(agreed=values).to_line())
    assert fetch(tmp_path, "job:earlier", location).withheld == values


def test_an_object_that_is_replaced_while_it_is_read_is_refused(url):
    bucket = Bucket(url, 5)
    bucket.put("model", b"first!")
    pieces = bucket.read_pieces("model", 3)
    assert next(pieces) == b"fir"
    bucket.put("model", b"second")
    with pytest.raises(BucketError, match="was replaced while it was read"):
        next(pieces)
