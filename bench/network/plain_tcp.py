"""Time plain TCP streams over a long link, as the control of ``python -m bench network``.

As a program, this file is the sender at the far end. It imports only the standard library.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time

PORT = 8471
"""Always free, because the sites' network namespace is new."""
_SIZE_BYTES = 8
"""A request is the number of bytes that it asks for."""
_BUFFER_BYTES = 2**20


def time_transfers(
    host: str, total_bytes: int, streams: int, transfers: int, pause_seconds: float
) -> list[float]:
    """Return the seconds of each transfer. All use the same connections, with pauses between."""
    seconds = []
    with contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection((host, PORT))) for _ in range(streams)
        ]
        for _ in range(transfers):
            time.sleep(pause_seconds)
            began = time.monotonic()
            _fetch(connections, total_bytes // streams)
            seconds.append(time.monotonic() - began)
    return seconds


def _fetch(connections: list[socket.socket], bytes_each: int) -> None:
    for connection in connections:
        connection.sendall(bytes_each.to_bytes(_SIZE_BYTES))
    buffer = bytearray(_BUFFER_BYTES)
    missing_bytes = bytes_each * len(connections)
    while missing_bytes:
        readable, _, _ = select.select(connections, [], [])
        for connection in readable:
            received_bytes = connection.recv_into(buffer)
            if not received_bytes:
                raise SystemExit("the sender of the plain TCP streams has ended")
            missing_bytes -= received_bytes


def _answer(connection: socket.socket) -> None:
    with connection:
        while request := connection.recv(_SIZE_BYTES, socket.MSG_WAITALL):
            connection.sendall(bytes(int.from_bytes(request)))


def _serve() -> None:
    with socket.create_server(("", PORT)) as server:
        print("listening", flush=True)
        while True:
            connection, _ = server.accept()
            threading.Thread(target=_answer, args=[connection]).start()


if __name__ == "__main__":
    _serve()
