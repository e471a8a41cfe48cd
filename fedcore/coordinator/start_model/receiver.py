"""Receive the model of an earlier job from the pod that reads its volume.

The pod sends the file with ``PUT /SHA256``, or says with ``POST /SHA256`` why it cannot. It needs
no token: only those who may read the job know the digest, and no other model is accepted. Any
withheld values come before the file, with ``PUT /SHA256/agreed``.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from fedcore._util.text import one_line
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.start_model.copy import FIELD, write_copy
from fedcore.http_server.bodies import RequestBody, send_response
from fedcore.http_server.server import HttpServer
from fedcore.protocol.agreed_values import AgreedValues

if TYPE_CHECKING:
    import ssl
    from pathlib import Path

_WAIT_SECONDS = 1800
"""The pod may need a new node, and the volume has to be attached to it."""
_PROBLEM_BYTES = 4096
_VALUES_BYTES = 8 * 2**20
"""Several times as much as a worker can register with."""


async def receive_model(
    host: str, port: int, tls: ssl.SSLContext | None, target: Path, sha256: str
) -> AgreedValues | None:
    """Listen until the file with this digest has arrived at ``target``; return its withheld values.

    Raises
    ------
    StartupError
        The sender cannot read the file, has sent another one, or has not come.
    OSError
        The file cannot be written.
    """
    # None stands for success. An upload that breaks off has no outcome, and the sender repeats it.
    outcomes: asyncio.Queue[Exception | None] = asyncio.Queue()
    writing = asyncio.Lock()
    values: AgreedValues | None = None

    async def finish(request: web.Request, outcome: Exception | None) -> web.StreamResponse:
        try:
            return await send_response(request, b"", "text/plain")
        finally:
            outcomes.put_nowait(outcome)

    async def take_file(request: web.Request) -> web.StreamResponse:
        try:
            async with writing:
                await write_copy(RequestBody(request).chunks(), target, sha256)
        except (StartupError, OSError) as error:
            return await finish(request, error)
        return await finish(request, None)

    async def take_values(request: web.Request) -> web.StreamResponse:
        nonlocal values
        body = await RequestBody(request).read_all(_VALUES_BYTES)
        try:
            values = AgreedValues.model_validate_json(body)
        except ValueError:
            problem = "the earlier job's agreed values have arrived damaged; start a new job"
            return await finish(request, StartupError(f"{FIELD}: {problem}"))
        return await send_response(request, b"", "text/plain")

    async def take_problem(request: web.Request) -> web.StreamResponse:
        body = await RequestBody(request).read_all(_PROBLEM_BYTES)
        problem = one_line(body.decode(errors="replace"))
        return await finish(request, StartupError(f"{FIELD}: {problem}"))

    routes = [
        web.put(f"/{sha256}", take_file),
        web.put(f"/{sha256}/agreed", take_values),
        web.post(f"/{sha256}", take_problem),
    ]
    server = HttpServer(host, port, routes, tls=tls)
    await server.start()
    try:
        failure = await asyncio.wait_for(outcomes.get(), _WAIT_SECONDS)
    except TimeoutError:
        raise StartupError(
            f"{FIELD}: the earlier job's model has not arrived within {_WAIT_SECONDS} s; check "
            "that its claim exists and can be mounted"
        ) from None
    finally:
        await server.close()
    if failure is not None:
        raise failure
    return values
