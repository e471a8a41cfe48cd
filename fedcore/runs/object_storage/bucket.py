"""Requests to an S3-compatible store, with retries.

Endpoint, region and credentials come from the ``AWS_*`` environment variables.
"""

from __future__ import annotations

import math
import os
import posixpath
import re
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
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
from fedcore._util.files.scratch import view_file
from fedcore._util.process.log import log_event
from fedcore.runs.object_storage.errors import BucketError, BucketUnavailableError

try:
    import botocore  # noqa: F401 - so that its absence shows before a run, not at its end
    import obstore
    from obstore import exceptions
    from obstore.store import MemoryStore, S3Store
except ModuleNotFoundError:
    raise BucketError(f"s3:// needs obstore and botocore; {install_hint('s3')}") from None

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence
    from pathlib import Path

    from obstore import GetOptions, ObjectMeta, PutMode

    from fedcore.runs.object_storage.multipart import MultipartClient, MultipartUpload

    _Replace = Callable[[str, bytes, str | None], str | None]
    """A function like `Bucket.replace`."""

Reply = TypeVar("Reply")

_REQUEST_SECONDS = 60
_MIN_BYTES_PER_SECOND = 2**20
"""Slowest transfer of a result file that is not aborted."""
_MAX_SINGLE_PUT_BYTES = 5 * 10**9
"""S3 takes larger objects only in parts."""
_PART_BYTES = 16 * 2**20
"""A larger file is sent in parts of this size."""
_MAX_PARTS = 10_000
"""S3 allows no more, so the parts of a very large file are larger."""
_CONCURRENT_PARTS = 4
_PART_RETRIES = 10
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The first one that is set counts."""
_DENIED = (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError)


def open_store(url: str, timeout_seconds: float, retries: int = 0) -> S3Store | MemoryStore:
    """Return the client of a location.

    By default it sends each request once, because `Bucket` retries, also after timeouts, and can be
    interrupted. Raise BucketError if the URL or the environment is invalid.
    """
    try:
        return S3Store.from_url(
            url,
            client_options={
                "allow_http": _read_endpoint().startswith("http://"),
                "timeout": timedelta(seconds=timeout_seconds),
            },
            retry_config={"max_retries": retries},
        )
    except (exceptions.BaseError, ValueError) as error:
        raise BucketError(f"{url}: {_describe(error)}") from None


def _read_endpoint() -> str:
    """Return the URL of the store; an empty string for AWS."""
    return next((os.environ[name] for name in _ENDPOINT_VARIABLES if os.environ.get(name)), "")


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
        self._probe_folder = ""
        self._has_conditional_parts: bool | None = None
        """Whether the store applies conditions to multipart uploads; None until that is needed."""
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
        try has succeeded and its response was lost.

        A large file is sent in parts, each with its own retries. If the store applies no conditions
        to those, it is sent in one request, or unconditionally if it has more than 5 GB.
        """
        if isinstance(content, bytes):
            return self._put_in_mode(self._store, key, content, _condition(tag))
        size = content.stat().st_size
        # A large file needs a longer timeout, also for the store to join its parts.
        timeout_seconds = _REQUEST_SECONDS + size / _MIN_BYTES_PER_SECOND

        if size > _PART_BYTES and self._check_conditional_parts():
            with closing(self._open_multipart(timeout_seconds)) as client:
                self._abort_unfinished(client, key)
                return self._replace_in_parts(client, key, _split(content), tag)
        if size > _MAX_SINGLE_PUT_BYTES:
            store = open_store(self.url, timeout_seconds, _PART_RETRIES)
            return self._put_in_mode(store, key, content, "overwrite")
        # Given a path, obstore would copy the file into memory. The kernel can drop mapped pages.
        store = open_store(self.url, timeout_seconds)
        return self._put_in_mode(store, key, view_file(content), _condition(tag))

    def _put_in_mode(
        self,
        store: S3Store | MemoryStore,
        key: str,
        content: bytes | memoryview | Path,
        mode: PutMode,
    ) -> str | None:
        def write() -> str | None:
            try:
                result = obstore.put(
                    store,
                    key,
                    content,
                    mode=mode,
                    chunk_size=_PART_BYTES,
                    max_concurrency=_CONCURRENT_PARTS,
                )
            except (exceptions.AlreadyExistsError, exceptions.PreconditionError):
                return None
            return result["e_tag"] or ""

        return self._retry(write)

    def _open_multipart(self, timeout_seconds: float) -> MultipartClient:
        from fedcore.runs.object_storage.multipart import MultipartClient

        return self._retry(lambda: MultipartClient(self.url, _read_endpoint(), timeout_seconds))

    def _replace_in_parts(
        self,
        client: MultipartClient,
        key: str,
        parts: Sequence[Callable[[], bytes]],
        tag: str | None,
    ) -> str | None:
        """Do what `replace` does, with a multipart upload. Each of ``parts`` reads one part."""
        upload = self._retry(partial(client.start, key))
        new_tag = None
        try:
            part_tags = self._send_parts(client, upload, parts)
            if part_tags is not None:
                new_tag = self._retry(partial(client.complete, upload, part_tags, tag))
        finally:
            # A store keeps the parts of an unfinished upload out of sight, and charges for them.
            if new_tag is None:
                with _logging_failure(self.url):
                    client.abort(upload)
        return new_tag

    def _send_parts(
        self, client: MultipartClient, upload: MultipartUpload, parts: Sequence[Callable[[], bytes]]
    ) -> list[str] | None:
        """Return the ETags of the parts, or None if another process has aborted the upload."""

        def send(index: int) -> str | None:
            return self._retry(partial(client.send_part, upload, index + 1, parts[index]()))

        part_tags = []
        with ThreadPoolExecutor(_CONCURRENT_PARTS, thread_name_prefix="bucket") as pool:
            # In batches, so that no further parts are tried after one has failed for good.
            for start in range(0, len(parts), _CONCURRENT_PARTS):
                batch = range(len(parts))[start : start + _CONCURRENT_PARTS]
                for part_tag in pool.map(send, batch):
                    if part_tag is None:
                        return None
                    part_tags.append(part_tag)
        return part_tags

    def _abort_unfinished(self, client: MultipartClient, key: str) -> None:
        """Delete the uploads of a key that killed coordinators have left.

        If a superseded coordinator aborts that of its successor, the successor's write counts as
        refused, and is repeated.
        """
        with _logging_failure(self.url):
            for upload in client.find_unfinished(key):
                client.abort(upload)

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
        self._probe_folder = folder
        if not self._applies_conditions(self.replace):
            raise BucketError(
                f"{self.url}: this store ignores conditional writes (If-Match and If-None-Match), "
                "so two coordinators could overwrite each other's checkpoints; upgrade it, or "
                "use another store"
            )
        # The credentials have worked, so a later denial most likely means that they have just
        # expired. From now on, retry denied requests like other transient errors.
        self._retried_errors += _DENIED

    def _check_conditional_parts(self) -> bool:
        """Return whether a multipart upload can be conditional. The first call tries it out."""
        if self._has_conditional_parts is None:
            obstacle = self._find_obstacle_to_parts()
            if obstacle:
                log_event("multipart_not_conditional", at="warning", url=self.url, cause=obstacle)
            self._has_conditional_parts = not obstacle
        return self._has_conditional_parts

    def _find_obstacle_to_parts(self) -> str:
        """Return why a multipart upload cannot be conditional; an empty string if it can."""
        # botocore does not know this variable, and would store the file with another encryption.
        if os.environ.get("AWS_SERVER_SIDE_ENCRYPTION"):
            return "AWS_SERVER_SIDE_ENCRYPTION is set"

        def replace(key: str, content: bytes, tag: str | None) -> str | None:
            return self._replace_in_parts(client, key, [lambda: content], tag)

        try:
            with closing(self._open_multipart(_REQUEST_SECONDS)) as client:
                if not self._applies_conditions(replace):
                    return "the store ignores conditions"
                if not self._accepts_true_conditions(replace):
                    return "the store refuses conditions that are true"
        except BucketError as error:
            return str(error)
        return ""

    def _applies_conditions(self, replace: _Replace) -> bool:
        """Return whether a write is refused if its condition is false."""
        with self._temporary_key() as key:
            self.put(key, b"first")
            outdated_tag = self.tag(key)
            self.put(key, b"second")
            # The store must refuse the next two writes: the first has an outdated ETag, and the
            # second demands that the object does not exist yet.
            ignores_if_match = replace(key, b"third", outdated_tag) is not None
            ignores_if_none_match = replace(key, b"third", None) is not None
        return not (ignores_if_match or ignores_if_none_match)

    def _accepts_true_conditions(self, replace: _Replace) -> bool:
        """Return whether an object can be created, and then replaced."""
        with self._temporary_key() as key:
            if replace(key, b"first", None) is None:
                return False
            return replace(key, b"second", self.tag(key)) is not None

    @contextmanager
    def _temporary_key(self) -> Iterator[str]:
        key = posixpath.join(self._probe_folder, secrets.token_hex(8))
        try:
            yield key
        except BaseException:
            # The first error says more, and the store may be down.
            with suppress(exceptions.BaseError, OSError):
                obstore.delete(self._store, key)
            raise
        self.delete([key])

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


def _condition(tag: str | None) -> PutMode:
    # Leave out the version: obstore 0.12 refuses None, which it returns without versioning.
    return "create" if tag is None else {"e_tag": tag}


def _split(path: Path) -> list[Callable[[], bytes]]:
    """Return a function for each part of a file, which reads that part."""
    size = path.stat().st_size
    part_bytes = max(_PART_BYTES, math.ceil(size / _MAX_PARTS))

    def read(start: int) -> bytes:
        with path.open("rb") as file:
            file.seek(start)
            return file.read(part_bytes)

    return [partial(read, start) for start in range(0, size, part_bytes)]


@contextmanager
def _logging_failure(url: str) -> Iterator[None]:
    """Go on if unfinished uploads cannot be deleted, for example for lack of a permission."""
    try:
        yield
    except (BucketError, ConnectionError) as error:
        log_event("unfinished_uploads_kept", at="warning", url=url, error=str(error))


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
