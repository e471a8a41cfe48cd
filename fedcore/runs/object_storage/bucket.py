"""Requests to an S3-compatible store, with retries.

Endpoint, region and credentials come from the ``AWS_*`` environment variables.
"""

from __future__ import annotations

import os
import re
import secrets
import threading
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from tenacity import (
    RetryCallState,
    Retrying,
    retry_if_exception_type,
    stop_after_delay,
    stop_when_event_set,
    wait_random_exponential,
)

from fedcore._util.extras import install_hint
from fedcore._util.process.log import log_event
from fedcore.runs.object_storage.errors import BucketError, BucketUnavailableError

try:
    import obstore
    from obstore import exceptions
    from obstore.store import MemoryStore, S3Store
except ModuleNotFoundError:
    raise BucketError(f"s3:// needs the package obstore; {install_hint('s3')}") from None

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from pathlib import Path

    from obstore import GetOptions, ObjectMeta, PutMode

Reply = TypeVar("Reply")

_REQUEST_SECONDS = 60
_MIN_BYTES_PER_SECOND = 2**20
"""Slowest transfer of a result file that is not aborted."""
_MAX_SINGLE_PUT_BYTES = 5 * 10**9
"""S3 takes larger objects only in parts."""
_CHUNK_BYTES = 2**25
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The first one that is set counts."""
_DENIED = (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError)


def open_store(url: str, timeout_seconds: float) -> S3Store | MemoryStore:
    """Return the client of a location.

    Raise BucketError if the URL or the environment is invalid.
    """
    endpoint = next((os.environ[name] for name in _ENDPOINT_VARIABLES if os.environ.get(name)), "")
    try:
        return S3Store.from_url(
            url,
            client_options={
                "allow_http": endpoint.startswith("http://"),
                "timeout": timedelta(seconds=timeout_seconds),
            },
            # `Bucket` retries, also after timeouts, and can be interrupted
            retry_config={"max_retries": 0},
        )
    except (exceptions.BaseError, ValueError) as error:
        raise BucketError(f"{url}: {_describe(error)}") from None


class Bucket:
    """The objects below one prefix of a bucket. Any thread may call the methods.

    They raise `BucketError` if access is denied or the bucket does not exist, and
    `BucketUnavailableError` if a request keeps failing.

    Parameters
    ----------
    url : str
        ``s3://BUCKET/PREFIX``.
    retry_seconds : float
        How long a failing request is retried.
    """

    def __init__(self, url: str, retry_seconds: float) -> None:
        self.url = url.rstrip("/")
        self._store = open_store(self.url, _REQUEST_SECONDS)
        self._retry_seconds = retry_seconds
        self._stopping = threading.Event()
        self._retried_errors: tuple[type[Exception], ...] = (
            exceptions.GenericError,
            TimeoutError,
            ConnectionError,
        )

    def stop_retrying(self) -> None:
        """Try each request only once from now on, because the process is about to exit."""
        self._stopping.set()

    def get(self, key: str) -> tuple[bytes, str] | None:
        """Return the content and the ETag of an object; None if it does not exist."""

        def read() -> tuple[bytes, str] | None:
            try:
                response = obstore.get(self._store, key)
            except FileNotFoundError as error:
                # obstore tells a missing bucket from a missing object only in its text.
                if "NoSuchBucket" in str(error):
                    raise
                return None
            tag = response.meta["e_tag"] or ""
            return bytes(response.bytes()), tag

        return self._retry(read)

    def read_pieces(self, key: str, piece_bytes: int) -> Iterator[bytes]:
        """Yield the content of an object, which must exist and must not be replaced meanwhile."""

        def head() -> ObjectMeta:
            try:
                return obstore.head(self._store, key)
            except FileNotFoundError:
                raise BucketError(f"{self.url}/{key} does not exist") from None

        def read(start: int, end: int) -> bytes:
            options: GetOptions = {"range": (start, end), "if_match": metadata["e_tag"]}
            try:
                return bytes(obstore.get(self._store, key, options=options).bytes())
            except exceptions.PreconditionError:
                raise BucketError(f"{self.url}/{key} was replaced while it was read") from None

        metadata = self._retry(head)
        size = metadata["size"]
        for start in range(0, size, piece_bytes):
            yield self._retry(partial(read, start, min(start + piece_bytes, size)))

    def tag(self, key: str) -> str | None:
        """Return the ETag of an object; None if it does not exist."""

        def read() -> str | None:
            try:
                return obstore.head(self._store, key)["e_tag"]
            except FileNotFoundError:
                return None

        return self._retry(read)

    def put(self, key: str, content: bytes) -> None:
        """Write an object."""
        self._retry(lambda: obstore.put(self._store, key, content, use_multipart=False))

    def replace(self, key: str, content: bytes | Path, tag: str | None) -> str | None:
        """Write an object if its ETag is still ``tag``. Return the new ETag, or None if refused.

        If ``tag`` is None, the object must not exist yet. A refusal may also mean that an earlier
        try has succeeded and its response was lost. A file of more than 5 GB is written
        unconditionally, because obstore has no conditional multipart upload.
        """
        store = self._store
        mode: PutMode = "create" if tag is None else {"e_tag": tag}
        if not isinstance(content, bytes):
            # A large file needs a client with a longer timeout.
            size = content.stat().st_size
            store = open_store(self.url, _REQUEST_SECONDS + size / _MIN_BYTES_PER_SECOND)
            if size > _MAX_SINGLE_PUT_BYTES:
                mode = "overwrite"

        def write() -> str | None:
            try:
                result = obstore.put(
                    store, key, content, mode=mode, chunk_size=_CHUNK_BYTES, max_concurrency=4
                )
            except (exceptions.AlreadyExistsError, exceptions.PreconditionError):
                return None
            return result["e_tag"] or ""

        return self._retry(write)

    def keys(self, folder: str = "") -> list[str]:
        """Return the keys of all objects in a folder, at any depth."""
        objects = self._retry(lambda: obstore.list(self._store, folder or None).collect())
        return [metadata["path"] for metadata in objects]

    def delete(self, keys: Collection[str]) -> None:
        """Delete objects. Those that do not exist are ignored."""
        if keys:
            self._retry(lambda: obstore.delete(self._store, list(keys)))

    def check_conditional_writes(self, folder: str) -> None:
        """Check that the store applies the conditions of `replace`, which some silently ignore.

        This writes a temporary object in ``folder``.
        """
        key = f"{folder}/{secrets.token_hex(8)}"
        self.put(key, b"first")
        outdated_tag = self.tag(key)
        self.put(key, b"second")
        # The store must refuse the next two writes: the first has an outdated ETag, and the second
        # demands that the object does not exist yet.
        ignores_if_match = self.replace(key, b"third", outdated_tag) is not None
        ignores_if_none_match = self.replace(key, b"third", None) is not None
        self.delete([key])
        if ignores_if_match or ignores_if_none_match:
            raise BucketError(
                f"{self.url}: this store ignores conditional writes (If-Match and If-None-Match), "
                "so two coordinators could overwrite each other's checkpoints; upgrade it, or "
                "use another store"
            )
        # The credentials have worked, so a later denial most likely means that they have just
        # expired. From now on, retry denied requests like other transient errors.
        self._retried_errors += _DENIED

    def _retry(self, request: Callable[[], Reply]) -> Reply:
        """Repeat a request after transient errors, and turn its final error into a BucketError."""
        retrying = Retrying(
            retry=retry_if_exception_type(self._retried_errors),
            stop=stop_after_delay(self._retry_seconds) | stop_when_event_set(self._stopping),
            wait=wait_random_exponential(0.1, max=10),
            sleep=self._pause,
            before_sleep=self._log_retry,
            reraise=True,
        )
        try:
            return retrying(request)
        except self._retried_errors as error:
            raise BucketUnavailableError(f"{self.url} is unavailable: {_describe(error)}") from None
        except _DENIED as error:
            needed = "s3:GetObject, s3:PutObject, s3:DeleteObject and s3:ListBucket"
            raise BucketError(
                f"{self.url}: access is denied ({_describe(error)}); check the credentials, which "
                f"need {needed}"
            ) from None
        except (exceptions.BaseError, FileNotFoundError) as error:
            raise BucketError(f"{self.url}: {_describe(error)}") from None

    def _pause(self, seconds: float) -> None:
        self._stopping.wait(seconds)

    def _log_retry(self, state: RetryCallState) -> None:
        error = None if state.outcome is None else state.outcome.exception()
        if state.attempt_number.bit_count() == 1:  # only attempts 1, 2, 4, 8 and so on
            log_event(
                "bucket_retry",
                at="warning",
                url=self.url,
                attempt=state.attempt_number,
                error=_describe(error),
            )


def _describe(error: BaseException | None) -> str:
    """Return an error of obstore in one line: the store's own explanation if it has sent one."""
    # obstore's errors have no fields, only a text that includes the response.
    text = str(error)
    response = re.search(r"<Code>(?P<code>.*?)</Code>\s*<Message>(?P<message>.*?)</Message>", text)
    if response:
        return f"{response['code']}: {response['message']}"
    line = text.partition("\n")[0].removeprefix("Generic S3 error: ")
    if "/latest/" in line:  # the path of the metadata service, which is asked last for credentials
        return (
            "no credentials in the environment, and none from the instance's metadata service: "
            f"{line}"
        )
    return line
