"""Simulate many workers in one process, each with its own connection to a real coordinator.

They use the whole protocol with complete downloads and uploads, but do not train, and always send
the same update. A thousand real worker processes would need too much memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import resource
import ssl
import time
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import safetensors.numpy

from bench.harness.echo import SAMPLES, random_model
from fedcore.protocol.auth.tokens import make_token, read_key
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import PROTOCOL, REPORT_HEADER, RPC_PATH, UpdateReport, uploads_path
from fedcore.protocol.xmlrpc import encode_call, parse_response
from tests.support.links import PIECE

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bench.harness.job import CoordinatorProcess

POLL_SECONDS = 60.0
CONNECTING_AT_ONCE = 256
"""Maximum number of simultaneous handshakes, because of the machine's backlog limit."""


class WorkerConnection:
    """A minimal HTTP/1.1 client with keep-alive."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        self._address = host, port
        self._tls = tls
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    async def open(self) -> None:
        name = None if self._tls is None else self._address[0]
        self._reader, self._writer = await asyncio.open_connection(
            *self._address, limit=PIECE, ssl=self._tls, server_hostname=name
        )

    async def request(
        self, method: str, path: str, headers: dict[str, str], body: memoryview
    ) -> tuple[int, int]:
        """Send a request, and return status and content length. The caller must read the body."""
        lines = [f"{method} {path} HTTP/1.1", "Host: coordinator", f"Content-Length: {len(body)}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        self._writer.write("\r\n".join([*lines, "", ""]).encode())
        for start in range(0, len(body), PIECE):
            self._writer.write(body[start : start + PIECE])
            await self._writer.drain()
        head = (await self._reader.readuntil(b"\r\n\r\n")).decode().lower()
        status = head.split()[1]
        length = head.partition("content-length:")[2].splitlines()[0]
        return int(status), int(length)

    async def call(self, name: str, *params: Any) -> Any:
        _, length = await self.request(
            "POST",
            RPC_PATH,
            {"Content-Type": "text/xml"},
            memoryview(encode_call(name, list(params))),
        )
        return parse_response(await self._reader.readexactly(length))

    async def fetch(self, path: str, session: str) -> None:
        status, length = await self.request(
            "GET", path, {"Authorization": f"Bearer {session}"}, memoryview(b"")
        )
        if status != 200:
            raise RuntimeError(f"GET {path}: {status}")
        while length:
            length -= len(await self._reader.read(min(length, PIECE)))

    async def upload(self, number: int, base: str, session: str, body: memoryview) -> None:
        headers = {"Authorization": f"Bearer {session}", "Fedcore-Base": base}
        headers[REPORT_HEADER] = UpdateReport(base=base, samples=SAMPLES).to_header()
        status, length = await self.request("PUT", uploads_path(number), headers, body)
        answer = await self._reader.readexactly(length)
        if status not in {201, 409}:
            raise RuntimeError(f"PUT round {number}: {status} {answer[:200]!r}")

    def close(self) -> None:
        self._writer.close()


async def simulate_worker(
    index: int,
    url: str,
    key: str,
    body: memoryview,
    tls: ssl.SSLContext | None,
    gate: asyncio.Semaphore,
) -> None:
    """Simulate a worker until it is told to stop."""
    place = urlsplit(url)
    connection = WorkerConnection(place.hostname or "", place.port or 0, tls)
    async with gate:
        await connection.open()
    hello = {
        "protocol": PROTOCOL,
        "name": f"worker-{index}",
        "index": index,
        "attempt": 1,
        "instance": f"simulated-{index}",
        "samples": SAMPLES,
        "client": "simulated",
        "token": make_token(key, index),
        "tasks": ["train", "init"],
    }
    session = (await connection.call("fedcore.register", hello))["session"]
    # These errors mean that the job has ended.
    with contextlib.suppress(RpcFaultError, asyncio.IncompleteReadError, ConnectionError):
        while True:
            task = await connection.call("fedcore.next_task", session, POLL_SECONDS)
            if task["kind"] == "stop":
                break
            if task["kind"] == "wait":
                continue
            base = task.get("base", {}).get("id", "")
            if base:
                await connection.fetch(task["base"]["href"], session)
            await connection.upload(task["round"], base, session, body)
    connection.close()


def run(url: str, key: str, workers: int, megabytes: float, authority: Path | None) -> None:
    """Simulate all workers in this process."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4 * workers)), hard))
    body = memoryview(safetensors.numpy.save(random_model(megabytes)))
    tls = None if authority is None else ssl.create_default_context(cafile=str(authority))

    async def all_of_them() -> None:
        gate = asyncio.Semaphore(CONNECTING_AT_ONCE)
        async with asyncio.TaskGroup() as group:
            for index in range(workers):
                group.create_task(simulate_worker(index, url, key, body, tls, gate))

    asyncio.run(all_of_them())


@contextlib.contextmanager
def simulated_workers(
    coordinator: CoordinatorProcess, workers: int, megabytes: float
) -> Iterator[int]:
    """Run the simulated workers in a process inside a ``with`` block, and return its id."""
    key = read_key(coordinator.credentials.token_key)
    authority = None if coordinator.certificate is None else coordinator.certificate.authority
    context = multiprocessing.get_context("spawn")
    process = context.Process(
        target=run, args=(coordinator.url, key, workers, megabytes, authority)
    )
    process.start()
    began = time.monotonic()
    assert process.pid is not None
    try:
        yield process.pid
        process.join(max(10.0, 60.0 - (time.monotonic() - began)))
    finally:
        process.kill()
        process.join()
