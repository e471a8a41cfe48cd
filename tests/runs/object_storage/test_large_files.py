"""Conditional writes of files that take several requests, to a real S3 server."""

import json
import os
import threading
import tracemalloc
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from fedcore.protocol.run_files import MODEL
from fedcore.runs.object_storage import bucket as bucket_module
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketUnavailableError
from fedcore.runs.object_storage.multipart import MultipartClient
from support.store_proxy import start_store_proxy

pytestmark = pytest.mark.long

PART_BYTES = 5 * 2**20
"""The least that S3 allows."""


@pytest.fixture
def proxy(url, seaweedfs, monkeypatch):
    monkeypatch.setattr(bucket_module, "_PART_BYTES", PART_BYTES)
    with start_store_proxy(seaweedfs["AWS_ENDPOINT_URL"]) as started:
        monkeypatch.setenv("AWS_ENDPOINT_URL", started.url)
        yield started


@pytest.fixture
def bucket(url, proxy):
    return Bucket(url, 60)


@pytest.fixture
def uploads(url, seaweedfs):
    """Return a client that does not pass the proxy."""
    with closing(MultipartClient(url, seaweedfs["AWS_ENDPOINT_URL"], 60)) as client:
        yield client


@pytest.fixture
def model(tmp_path):
    """Return a file of three parts."""
    path = tmp_path / MODEL
    path.write_bytes(os.urandom(2 * PART_BYTES + 1000))
    return path


def is_of_model(request):
    return request.path.endswith(MODEL)


def test_only_the_part_that_has_failed_is_sent_again(bucket, proxy, uploads, model):
    proxy.fail_once(MODEL, part=2)
    tag = bucket.replace(MODEL, model, None)
    assert sorted(request.part for request in proxy.puts(MODEL)) == [1, 2, 2, 3]
    assert bucket.get(MODEL) == (model.read_bytes(), tag)
    assert bucket.replace(MODEL, model, tag) is not None
    assert (uploads.find_unfinished(MODEL), bucket.keys()) == ([], [MODEL])


def test_only_a_few_parts_are_in_memory(url, uploads, model, monkeypatch):
    monkeypatch.setattr(bucket_module, "_PART_BYTES", PART_BYTES)
    bucket = Bucket(url, 60)

    def peak_bytes(parts):
        os.truncate(model, parts * PART_BYTES)
        tracemalloc.start()
        try:
            assert bucket.replace(MODEL, model, bucket.tag(MODEL)) is not None
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(12) - peak_bytes(4) < 4 * PART_BYTES


@pytest.mark.parametrize("existed", [False, True])
def test_what_a_successor_publishes_at_the_last_moment_stays(
    url, bucket, proxy, uploads, model, existed
):
    if existed:
        bucket.put(MODEL, b"of an earlier end")

    def publish_first(request):
        if request.is_completion and is_of_model(request):
            Bucket(url, 60).put(MODEL, b"of the successor")

    proxy.intercept = publish_first
    assert bucket.replace(MODEL, model, bucket.tag(MODEL)) is None
    assert bucket.get(MODEL)[0] == b"of the successor"
    assert uploads.find_unfinished(MODEL) == []


def test_an_upload_that_fails_for_good_stops_and_leaves_nothing(url, proxy, uploads, model):
    os.truncate(model, 30 * PART_BYTES)
    proxy.intercept = lambda request: 500 if request.part and is_of_model(request) else None
    with pytest.raises(BucketUnavailableError, match="is unavailable"):
        Bucket(url, 0).replace(MODEL, model, None)
    assert len(proxy.puts(MODEL)) <= 4
    assert uploads.find_unfinished(MODEL) == []


def test_the_upload_of_a_killed_coordinator_is_deleted(bucket, uploads, model):
    uploads.send_part(uploads.start(MODEL), 1, b"abandoned")
    other = uploads.start(f"{MODEL}.copy")
    assert len(uploads.find_unfinished(MODEL)) == 1
    assert bucket.replace(MODEL, model, None) is not None
    assert uploads.find_unfinished(MODEL) == []
    assert uploads.find_unfinished(other.key) == [other]


def test_an_upload_that_a_predecessor_deletes_counts_as_refused(bucket, proxy, uploads, model):
    def abort(request):
        if request.part == 3:
            uploads.abort(*uploads.find_unfinished(MODEL))

    proxy.intercept = abort
    assert bucket.replace(MODEL, model, None) is None
    assert bucket.get(MODEL) is None


def test_the_permission_to_list_uploads_is_optional(bucket, proxy, model):
    proxy.intercept = lambda request: 403 if request.method == "GET" else None
    assert bucket.replace(MODEL, model, None) is not None
    assert len(proxy.puts(MODEL)) == 3


def test_credentials_from_an_agent_as_with_eks_pod_identity(url, seaweedfs, monkeypatch, tmp_path):
    keys = {
        "AccessKeyId": seaweedfs["AWS_ACCESS_KEY_ID"],
        "SecretAccessKey": seaweedfs["AWS_SECRET_ACCESS_KEY"],
        "Token": "",
        "Expiration": "2100-01-01T00:00:00Z",
    }
    tokens = []

    class Agent(BaseHTTPRequestHandler):
        def do_GET(self):
            tokens.append(self.headers["Authorization"])
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(keys).encode())

    (tmp_path / "token").write_text("of the pod")
    with HTTPServer(("127.0.0.1", 0), Agent) as agent:
        threading.Thread(target=agent.handle_request, daemon=True).start()
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        address = f"http://127.0.0.1:{agent.server_port}/v1/credentials"
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", address)
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
        with closing(MultipartClient(url, seaweedfs["AWS_ENDPOINT_URL"], 60)) as client:
            client.abort(client.start(MODEL))
    assert tokens == ["of the pod"]


def test_profiles_are_not_read(bucket, proxy, model, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", "missing")
    assert bucket.replace(MODEL, model, None) is not None
    assert len(proxy.puts(MODEL)) == 3


@pytest.mark.parametrize("status", [200, 412, 501], ids=["ignores", "refuses", "lacks"])
def test_a_store_without_conditions_on_parts_gets_one_conditional_request(
    bucket, proxy, uploads, model, status
):
    proxy.intercept = lambda request: status if request.is_completion else None
    assert bucket.replace(MODEL, model, None) is not None
    assert bucket.replace(MODEL, model, None) is None
    assert [request.part for request in proxy.puts(MODEL)] == [None, None]
    assert bucket.get(MODEL)[0] == model.read_bytes()
    assert bucket.keys() == [MODEL]


def test_it_gets_parts_if_one_request_would_be_too_large(bucket, proxy, model, monkeypatch):
    monkeypatch.setattr(bucket_module, "_MAX_SINGLE_PUT_BYTES", PART_BYTES)
    proxy.fail_once(MODEL, part=2)
    fail_once = proxy.intercept
    proxy.intercept = lambda request: (
        501 if request.is_completion and not is_of_model(request) else fail_once(request)
    )
    assert bucket.replace(MODEL, model, None) is not None
    assert sorted(request.part for request in proxy.puts(MODEL)) == [1, 2, 2, 3]
    assert bucket.get(MODEL)[0] == model.read_bytes()
