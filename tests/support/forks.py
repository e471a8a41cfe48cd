"""Run pytest in one fork after the other, for `support.fresh_process`.

Importing PyTorch takes longer than the tests of most files, so the forks share that. A list of
arguments on the connection starts a fork, which then uses the connection. Its exit code follows.
"""

import os
import sys
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection

import pytest

from fedcore._util.process.launcher import has_gpu, importing


def main():
    # On macOS, these use system libraries that crash in a fork.
    if sys.platform != "darwin" and not has_gpu():
        with importing():
            import_module("torch._dynamo")

    # Otherwise, each fork would rewrite the assertions of pytest's plugins again.
    sys.dont_write_bytecode = False

    connection = Connection(int(sys.argv[1]))
    with suppress(EOFError, ConnectionError):
        while True:
            arguments = connection.recv()
            # A fork that has died at its start leaves the name of a test unread.
            if not isinstance(arguments, list):
                continue
            if (child := os.fork()) == 0:
                sys.exit(pytest.main([f"--parent-fd={os.dup(connection.fileno())}", *arguments]))
            _, status = os.waitpid(child, 0)
            connection.send(os.waitstatus_to_exitcode(status))
    os._exit(0)  # finalizing PyTorch is slow


if __name__ == "__main__":
    main()
