"""Secrets of a job.

The operator creates them and never reads them back: names and contents can be computed again at any
time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.auth.tokens import make_token
from fedcore_operator.api.names import (
    COORDINATOR_HOSTNAME,
    join_secret_name,
    key_secret_name,
    tls_secret_name,
)
from fedcore_operator.resources.metadata import Manifest, child_metadata

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore_operator.api.job import Job, StoredJob


TOKENS_PER_SECRET = 32
"""Workers whose tokens are in one Secret. A pod mounts only its own token. A Secret for each would
double the requests of a large job."""


def key_secret(job: Job, key: str) -> Manifest:
    """Return the Secret with the key for the workers' tokens."""
    return _secret(job, key_secret_name(job), "Opaque", {"token.key": key})


def join_secret(job: Job, key: str, block: int, attempt: int) -> Manifest:
    """Return the Secret with the tokens of a block of workers for one attempt.

    It covers the whole block regardless of how many workers are declared, because it cannot change
    when the job is scaled up.
    """
    indexes = range(block * TOKENS_PER_SECRET, (block + 1) * TOKENS_PER_SECRET)
    tokens = {f"worker-{index}": make_token(key, index, attempt) for index in indexes}
    return _secret(job, join_secret_name(job, block, attempt), "Opaque", tokens)


def tls_secret(job: Job, attempt: int, key: bytes) -> Manifest:
    """Return the Secret with the TLS key (PEM) of one attempt of the coordinator.

    Its certificate is renewed, so it is an annotation.
    """
    return _secret(job, tls_secret_name(job, attempt), "Opaque", {"tls.key": key.decode("ascii")})


def certificate_names(job: StoredJob) -> tuple[str, ...]:
    """Return the DNS names for which the coordinator's certificate is valid."""
    service = f"{job.name}.{job.namespace}.svc"
    return (
        job.name,
        f"{job.name}.{job.namespace}",
        service,
        f"{COORDINATOR_HOSTNAME}.{service}",
        "localhost",
    )


def _secret(job: Job, name: str, kind: str, files: Mapping[str, str]) -> Manifest:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": child_metadata(job, name),
        "type": kind,
        "immutable": True,  # so that kubelets need not watch it for every pod that mounts it
        "stringData": dict(files),
    }
