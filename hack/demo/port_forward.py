"""A ``kubectl port-forward`` that is started again if it exits or hangs."""

import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException

from hack.demo.shell import DemoError, Shell

_CHECK_EVERY_SECONDS = 2
_ANSWER_SECONDS = 5


@contextmanager
def forwarding(shell: Shell, deployment: str, port: int) -> Iterator[int]:
    """Forward a free local port to a web server in ``monitoring``, and yield its number."""
    command = f"kubectl port-forward --namespace monitoring deployment/{deployment}"
    stopped = threading.Event()
    with ExitStack() as kubectl:
        local_port = kubectl.enter_context(_forward_once(shell, f"{command} :{port}"))

        def supervise() -> None:
            while not stopped.wait(_CHECK_EVERY_SECONDS):
                if is_answering(local_port) or stopped.is_set():
                    continue
                kubectl.close()
                with suppress(DemoError):  # the next check tries again
                    kubectl.enter_context(_forward_once(shell, f"{command} {local_port}:{port}"))

        supervisor = threading.Thread(target=supervise, daemon=True)
        supervisor.start()
        try:
            yield local_port
        finally:
            stopped.set()
            supervisor.join()


def is_answering(port: int) -> bool:
    """Return whether a request to a local port gets any HTTP response."""
    with closing(HTTPConnection("localhost", port, timeout=_ANSWER_SECONDS)) as connection:
        try:
            connection.request("GET", "/robots.txt")
            connection.getresponse().read()  # kubectl may exit if a connection is cut short
        except (OSError, HTTPException):
            return False
    return True


@contextmanager
def _forward_once(shell: Shell, command: str) -> Iterator[int]:
    with shell.running(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        address = re.search(r":(\d+) ->", process.stdout.readline())
        if address is None:
            raise DemoError(f"`{command}` has opened no port")
        # kubectl prints a line for each connection, and would block on a full pipe.
        threading.Thread(target=process.stdout.read, daemon=True).start()
        yield int(address[1])
