"""Publish a large model to SeaweedFS while one part fails: ``python -m bench bucket-memory``.

It needs free disk space for seven times the model, and memory for one worker.
"""

from __future__ import annotations

import hashlib
import os
from typing import TYPE_CHECKING, Any

from bench.harness.figures import tell
from bench.harness.job import FEDCORE, echo_job, start_coordinator, start_workers, temporary_folder
from bench.harness.peak_memory import run_for_peaks, wait_for_peaks
from fedcore._util.files.fingerprint import hash_file
from fedcore.protocol.run_files import MODEL
from fedcore.runs.object_storage.bucket import Bucket
from tests.support.seaweedfs import BUCKET, find_seaweedfs, start_seaweedfs
from tests.support.store_proxy import start_store_proxy

if TYPE_CHECKING:
    from tests.support.store_proxy import StoreProxy

_URL = f"s3://{BUCKET}/run"
_TASK = "bench.memory.sparse_task:SparseTask"
_FAILING_PART = 2
_PIECE_BYTES = 2**24


def measure_bucket_memory(megabytes: float) -> dict[str, Any]:
    """Return the peak memory to publish, restore and download a run, and what was sent twice."""
    program = find_seaweedfs()
    if program is None:
        raise SystemExit("SeaweedFS needs micromamba, or weed on the PATH")
    spec = echo_job(1, megabytes, rounds=1, entrypoint=_TASK)
    spec["coordinator"] = {"checkpoint": {"url": _URL}}
    with (
        start_seaweedfs(program) as variables,
        start_store_proxy(variables["AWS_ENDPOINT_URL"]) as proxy,
    ):
        os.environ.update(variables, AWS_ENDPOINT_URL=proxy.url)
        figures = _publish(spec, proxy)
        tell(f"published: {figures}")

        # A successor with an empty disk restores the run before it listens.
        with start_coordinator(spec | {"rounds": 2}) as successor:
            figures["restore_peak_mb"] = round(successor.peak_rss_mb)
            successor.process.terminate()
        with temporary_folder() as folder:
            peaks = run_for_peaks(folder, [*FEDCORE, "report", _URL])
    return {"mb": megabytes, **figures, "download_peak_mb": round(peaks["report"])}


def _publish(spec: dict[str, Any], proxy: StoreProxy) -> dict[str, Any]:
    """Run a job to its end, and exit unless the bucket then has its model."""
    proxy.fail_once(MODEL, _FAILING_PART)
    with start_coordinator(spec) as coordinator:
        with start_workers(coordinator, 1, entrypoint=_TASK):
            coordinator.finish()
            peaks = wait_for_peaks(coordinator.process)
        if coordinator.process.returncode:
            raise SystemExit(f"the coordinator has failed: {coordinator.log()[-2000:]}")
        model = coordinator.run_dir / MODEL
        size_bytes = model.stat().st_size
        if _hash_published() != hash_file(model):
            raise SystemExit(f"{_URL}/{MODEL} is not the model of the run")

    sent = proxy.puts(MODEL)
    return {
        "peak_mb": round(peaks["coordinator"]),
        "parts": len(set(sent)),
        "parts_sent_again": len(sent) - len(set(sent)),
        "sent_again_mb": round((sum(request.size_bytes for request in sent) - size_bytes) / 1e6, 1),
    }


def _hash_published() -> str:
    digest = hashlib.sha256()
    for piece in Bucket(_URL, retry_seconds=60).read_pieces(MODEL, _PIECE_BYTES):
        digest.update(piece)
    return digest.hexdigest()
