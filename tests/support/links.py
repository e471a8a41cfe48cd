"""Proxies on loopback that count bytes or break connections."""

import contextlib
import fcntl
import socket
import struct
import termios
import threading

PIECE = 256 * 1024


class Relay:
    """Forwards connections and counts bytes by direction."""

    def __init__(self, port: int) -> None:
        self._target = port
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.port = self._listener.getsockname()[1]
        self.up = self.down = 0
        self._counting = threading.Lock()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                try:
                    server = socket.create_connection(("127.0.0.1", self._target))
                except OSError:  # the coordinator has ended
                    client.close()
                    return
                threading.Thread(
                    target=self._pass, args=(client, server, True), daemon=True
                ).start()
                threading.Thread(
                    target=self._pass, args=(server, client, False), daemon=True
                ).start()

    def _pass(self, source: socket.socket, target: socket.socket, up: bool) -> None:  # noqa: FBT001 - a thread's argument
        buffer = memoryview(bytearray(PIECE))
        with contextlib.suppress(OSError):
            while count := source.recv_into(buffer):
                with self._counting:
                    self.up += count if up else 0
                    self.down += 0 if up else count
                target.sendall(buffer[:count])
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._listener.close()


class BreakingLink(Relay):
    """Resets the connection that carries each ``every_bytes``-th byte to the coordinator.

    ``up`` includes the bytes that are lost in the link's receive buffer at that moment.
    """

    def __init__(self, port: int, every_bytes: float) -> None:
        self._every_bytes = self._left = every_bytes
        self.breaks = 0
        self.requests: list[str] = []
        """The methods of the requests for uploads."""
        super().__init__(port)

    def _pass(self, source: socket.socket, target: socket.socket, up: bool) -> None:  # noqa: FBT001 - a thread's argument
        if not up:
            with source:
                super()._pass(source, target, up)
            return
        with contextlib.suppress(OSError), source:
            while data := source.recv(PIECE):
                with self._counting:
                    self.up += len(data)
                    passed = int(min(len(data), self._left))
                    self._left = self._left - len(data)
                    broken = self._left <= 0
                    if broken:
                        self._left = self._every_bytes
                        self.breaks = self.breaks + 1
                method, _, path = data[:20].partition(b" ")
                if path.startswith(b"/v1/uploads/"):
                    self.requests.append(method.decode())
                target.sendall(data[:passed])
                if broken:
                    unread = fcntl.ioctl(source, termios.FIONREAD, bytes(4))
                    self.up += struct.unpack("i", unread)[0]
                    # Without lingering, closing the socket resets the connection.
                    source.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    break
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
