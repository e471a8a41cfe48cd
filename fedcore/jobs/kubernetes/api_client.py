"""Send GET requests to the Kubernetes API."""

from __future__ import annotations

import json
import socket
from abc import ABC, abstractmethod
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from fedcore.jobs.kubernetes.errors import ApiError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

REQUEST_SECONDS = 30.0
_MAX_ERROR_BYTES = 65_536


class _SocketConnection(HTTPConnection):
    def __init__(self, path: Path, seconds: float | None) -> None:
        super().__init__("localhost", timeout=seconds)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


class Http(ABC):
    """Client of the API server.

    Parameters
    ----------
    context : str
        Name of the kubeconfig context, for error messages.
    """

    def __init__(self, context: str) -> None:
        self.context = context

    @abstractmethod
    def _connect(self, seconds: float | None) -> HTTPConnection:
        """Return a connection for one request."""

    def _headers(self) -> dict[str, str]:
        return {}

    def get(self, path: str, **query: str) -> dict[str, Any]:
        """Return the object or list at a path.

        Raises
        ------
        ApiError
            It does not exist, access is denied, or the cluster is unreachable.
        """
        connection, response = self._ask(path, query, REQUEST_SECONDS)
        try:
            answer = json.loads(response.read())
        except (OSError, HTTPException, ValueError) as error:
            raise self._unreachable(str(error)) from error
        finally:
            connection.close()
        return dict(answer)

    def items(self, path: str, **query: str) -> list[dict[str, Any]]:
        """Return the objects of the list at a path. Raise `ApiError` as `get` does."""
        return self.get(path, **query).get("items") or []

    def lines(self, path: str, seconds: float | None, **query: str) -> Iterator[bytes]:
        """Yield the lines of a stream until it ends. Fail if no line arrives within ``seconds``.

        Raises
        ------
        ApiError
            As in `get`, at any time.
        """
        connection, response = self._ask(path, query, seconds)
        try:
            yield from response
        except (OSError, HTTPException) as error:
            raise self._unreachable(str(error)) from error
        finally:
            connection.close()

    def _ask(
        self, path: str, query: Mapping[str, str], seconds: float | None
    ) -> tuple[HTTPConnection, HTTPResponse]:
        connection = self._connect(seconds)
        try:
            connection.request("GET", f"{path}?{urlencode(query)}", headers=self._headers())
            response = connection.getresponse()
            if response.status == 200:
                return connection, response
            body = response.read(_MAX_ERROR_BYTES)
        except (OSError, HTTPException) as error:
            connection.close()
            raise self._unreachable(str(error) or type(error).__name__) from error
        connection.close()
        raise self._error(response.status, body)

    def _error(self, code: int, body: bytes) -> ApiError:
        try:
            status = json.loads(body)
            message = str(status["message"])
            details = status.get("details") or {}
            kind = str(details.get("kind", ""))
        except (ValueError, KeyError, TypeError, AttributeError):
            # An error from kubectl's proxy, such as a failed login, or from an intermediate proxy.
            message = body.decode(errors="replace").strip().partition("\n")[0]
            kind = ""
        if code == 401:
            return ApiError(
                f"the cluster of context {self.context} rejected your login: {message}; log in "
                "again",
                code=code,
            )
        if code == 403:
            return ApiError(f"access denied: {message}", code=code)
        # The proxy answers with 500 if it cannot connect.
        if code == 500 and not kind:
            return self._unreachable(message)
        return ApiError(f"the API server returned {code}: {message}", code=code)

    def _unreachable(self, why: str) -> ApiError:
        return ApiError(f"the cluster of context {self.context} cannot be reached: {why}", code=0)


class ProxyHttp(Http):
    """Client that goes through the Unix socket of ``kubectl proxy``, which logs in.

    ``find_socket`` returns the socket's path. It is called for each request, so it can start the
    proxy.
    """

    def __init__(self, find_socket: Callable[[], Path], context: str) -> None:
        super().__init__(context)
        self._find_socket = find_socket

    def _connect(self, seconds: float | None) -> HTTPConnection:
        return _SocketConnection(self._find_socket(), seconds)
