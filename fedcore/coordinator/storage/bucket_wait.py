"""Wait for the bucket when a coordinator starts on a cluster, and tell the operator meanwhile.

A coordinator listens only after it has restored its run. Without this, one whose bucket is blocked
would be silent for minutes.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore.http_server.server import HttpServer
from fedcore.protocol.progress_response import BUCKET_UNAVAILABLE, Progress
from fedcore.protocol.reasons import Phase
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketError, BucketUnavailableError
from fedcore.runs.object_storage.manifest import MANIFEST

if TYPE_CHECKING:
    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.job_file import JobInput


async def wait_for_bucket(url: str, options: CoordinatorOptions, job_input: JobInput) -> None:
    """Return as soon as the store answers. Until then, ``/progress`` says why it does not.

    Raises
    ------
    BucketUnavailableError
        It has not answered within ``bucket_retry_seconds``.
    """
    problem = await asyncio.to_thread(_contact, Bucket(url, retry_seconds=0))
    if not problem:
        return

    # Serve the problem as the job's progress, while a thread keeps trying.
    report = _report(problem, options, job_input).model_dump_json(by_alias=True)

    async def progress(_request: web.Request) -> web.Response:
        return web.json_response(text=report)

    server = HttpServer(
        options.metrics_host, options.metrics_port, [web.get("/progress", progress)]
    )
    bucket = Bucket(url, options.bucket_retry_seconds)
    await server.start()
    try:
        problem = await asyncio.to_thread(_contact, bucket)
    finally:
        bucket.stop_retrying()
        await server.close()
    if problem:
        raise BucketUnavailableError(
            f"{problem}; check that a network policy lets the coordinator reach the store"
        )


def _contact(bucket: Bucket) -> str:
    """Return why the store does not answer; empty if it does."""
    try:
        bucket.tag(MANIFEST)
    except BucketUnavailableError as error:
        return str(error)
    except BucketError:
        pass  # a refusal is an answer, and the first write gets a more detailed one
    return ""


def _report(problem: str, options: CoordinatorOptions, job_input: JobInput) -> Progress:
    """Return the progress of a job that cannot start, because its bucket is unreachable."""
    return Progress(
        schema=1,
        uid=job_input.uid,
        attempt=options.attempt,
        run_id="",
        phase=str(Phase.STARTING),
        reason=BUCKET_UNAVAILABLE,
        message=problem,
        round=0,
        rounds=job_input.job.spec.rounds,
        accepted=0,
        required=0,
        registered=0,
        quorum_met=False,
        quorum_lost_seconds=0,
        late=0,
        metrics={},
        metrics_version=None,
        recent_rounds=[],
        slowest_workers=[],
        checkpoint_version=None,
    )
