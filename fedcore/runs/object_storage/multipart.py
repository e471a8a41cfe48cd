"""The requests of a multipart upload whose completion is conditional.

obstore puts conditions only on a single request, so these come from botocore. Importing that takes
time and memory, so `bucket` does it only for a large file.
"""

from __future__ import annotations

import os
import ssl
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session

from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_WITHOUT_PROFILES = {
    "profile": (None, None, None, None),
    "config_file": (None, None, os.devnull, None),
    "credentials_file": (None, None, os.devnull, None),
}
"""obstore does not read ``~/.aws``, and both clients must find the same credentials."""
_REFUSALS = {HTTPStatus.PRECONDITION_FAILED, HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND}
"""The object has changed, is being changed or is deleted, or the upload no longer exists."""


@dataclass(frozen=True, slots=True)
class MultipartUpload:
    """An upload that has been started. Its parts are invisible until it is completed."""

    key: str
    id: str


class MultipartClient:
    """Sends each request once. Any thread may call the methods.

    They raise ConnectionError if a request has failed, and `BucketError` if the store does not
    implement it.

    Parameters
    ----------
    url : str
        ``s3://BUCKET/PREFIX``.
    endpoint : str
        URL of the store; empty for AWS.
    timeout_seconds : float
        How long to wait for a response.
    """

    def __init__(self, url: str, endpoint: str, timeout_seconds: float) -> None:
        """Configure a client as obstore configures itself, from the same variables."""
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix}/" if prefix else ""
        config = Config(
            read_timeout=timeout_seconds,
            retries={"total_max_attempts": 1},  # `Bucket` retries, and can be interrupted
            # Not every store knows the newer checksums. The signature covers the content instead.
            request_checksum_calculation="when_required",
            s3={"addressing_style": "path", "payload_signing_enabled": True},
        )
        region = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"
        # Trust the system's authorities, not those that come with botocore.
        authorities = ssl.get_default_verify_paths()
        with _translating_errors():
            self._client = Session(session_vars=_WITHOUT_PROFILES).create_client(
                "s3",
                region_name=region,
                endpoint_url=endpoint or None,
                verify=authorities.cafile or authorities.capath,
                config=config,
            )

    def close(self) -> None:
        """Close the connections."""
        self._client.close()

    def start(self, key: str) -> MultipartUpload:
        """Start an upload."""
        with _translating_errors():
            reply = self._client.create_multipart_upload(
                Bucket=self._bucket, Key=self._prefix + key
            )
        return MultipartUpload(key, reply["UploadId"])

    def find_unfinished(self, key: str) -> list[MultipartUpload]:
        """Return the uploads of a key that were neither completed nor aborted."""
        path = self._prefix + key
        with _translating_errors():
            reply = self._client.list_multipart_uploads(Bucket=self._bucket, Prefix=path)
        listed = reply.get("Uploads", ())
        return [MultipartUpload(key, found["UploadId"]) for found in listed if found["Key"] == path]

    def send_part(self, upload: MultipartUpload, number: int, content: bytes) -> str | None:
        """Send a part, counted from 1. Return its ETag, or None if the upload has been aborted."""
        with _translating_errors():
            try:
                reply = self._client.upload_part(
                    **self._name(upload), PartNumber=number, Body=content
                )
            except self._client.exceptions.NoSuchUpload:
                return None
        return str(reply["ETag"])

    def complete(
        self, upload: MultipartUpload, part_tags: Sequence[str], tag: str | None
    ) -> str | None:
        """Replace the object if its ETag is still ``tag``. Return the new one, or None if refused.

        If ``tag`` is None, the object must not exist yet.
        """
        condition = {"IfNoneMatch": "*"} if tag is None else {"IfMatch": tag}
        parts = [
            {"PartNumber": number, "ETag": part_tag}
            for number, part_tag in enumerate(part_tags, start=1)
        ]
        with _translating_errors():
            try:
                reply = self._client.complete_multipart_upload(
                    **self._name(upload), MultipartUpload={"Parts": parts}, **condition
                )
            except ClientError as error:
                if _status(error) in _REFUSALS:
                    return None
                raise
        return str(reply.get("ETag", ""))

    def abort(self, upload: MultipartUpload) -> None:
        """Delete the parts of an upload, if it still exists."""
        with _translating_errors():
            try:
                self._client.abort_multipart_upload(**self._name(upload))
            except self._client.exceptions.NoSuchUpload:
                return

    def _name(self, upload: MultipartUpload) -> dict[str, Any]:
        return {"Bucket": self._bucket, "Key": self._prefix + upload.key, "UploadId": upload.id}


@contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if _status(error) == HTTPStatus.NOT_IMPLEMENTED:
            raise BucketError(str(error)) from None
        # Even a denial may pass, because credentials expire and are renewed.
        raise ConnectionError(str(error)) from None
    except (BotoCoreError, ValueError) as error:
        raise ConnectionError(str(error)) from None


def _status(error: ClientError) -> int:
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
