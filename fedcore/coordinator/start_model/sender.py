"""Send the model of an earlier job from its volume to the coordinator that starts from it.

The operator runs ``python -m fedcore.coordinator.start_model.sender`` in a pod that has that volume
and no credentials. It tries until the coordinator has answered, or the operator deletes the pod.
"""

from __future__ import annotations

import argparse
import http.client
import os
import ssl
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.agreed_values import find_withheld_values

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.protocol.agreed_values import AgreedValues

_RETRY_SECONDS = 1.0
_TIMEOUT_SECONDS = 120
_CONNECT_SECONDS = 5
"""A network policy drops packets until it has learned of a new pod."""
_PIECE_BYTES = 2**20


def main(arguments: Sequence[str] | None = None) -> None:
    """Send the file, or the reason why it cannot be read."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--volume", type=Path, required=True, help="where the volume is mounted")
    parser.add_argument("--file", required=True, help="path of the model in the volume")
    parser.add_argument("--sha256", required=True, help="digest that the coordinator expects")
    parser.add_argument("--host", required=True, help="address of the coordinator")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--certificate", help="the coordinator's own (PEM), if it uses TLS")
    options = parser.parse_args(arguments)

    while True:
        try:
            _send(options)
        except (OSError, http.client.HTTPException) as error:
            print(f"the coordinator has not taken the model yet: {error}", file=sys.stderr)
            time.sleep(_RETRY_SECONDS)
        else:
            return


def _send(options: argparse.Namespace) -> None:
    # Whoever could write to the volume may have left links in it.
    path = GuardedPath(options.volume)
    for name in options.file.split("/"):
        path /= name
    with ExitStack() as stack:
        try:
            file = stack.enter_context(path.open("rb"))
            path = path.parent / EVENTS
            values = _read_withheld_values(path)
        except OSError as error:
            name = "/".join(path.names)
            body = f"cannot read {name} on the earlier job's volume: {error.strerror}".encode()
            _request(options, "POST", body, len(body))
            return
        # The model comes last, because it ends the coordinator's wait.
        if values is not None:
            body = values.model_dump_json().encode()
            _request(options, "PUT", body, len(body), "/agreed")
        _request(options, "PUT", file, os.fstat(file.fileno()).st_size)


def _read_withheld_values(log: GuardedPath) -> AgreedValues | None:
    try:
        with log.open("rb") as lines:
            return find_withheld_values(lines)
    except FileNotFoundError:
        return None


def _request(
    options: argparse.Namespace,
    method: str,
    body: bytes | BinaryIO,
    size_bytes: int,
    subpath: str = "",
) -> None:
    target = f"/{options.sha256}{subpath}"
    with closing(_connect(options)) as connection:
        connection.request(method, target, body, {"Content-Length": str(size_bytes)})
        status = connection.getresponse().status
    if status != http.HTTPStatus.OK:
        raise http.client.HTTPException(f"its answer is {status}")


def _connect(options: argparse.Namespace) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(
        options.host, options.port, timeout=_CONNECT_SECONDS, blocksize=_PIECE_BYTES
    )
    connection.connect()
    connection.sock.settimeout(_TIMEOUT_SECONDS)
    if options.certificate:
        # Only this very certificate is trusted, so the names in it do not matter.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=options.certificate)
        connection.sock = context.wrap_socket(connection.sock)
    return connection


if __name__ == "__main__":
    main()
