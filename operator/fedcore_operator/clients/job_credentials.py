"""The operator's certificate authority and token key, and what it issues with them for jobs.

Both are in one Secret, which the operator creates at its first start and reads through a volume,
since it has no permission to read Secrets. The keys of jobs and of certificates are derived from
the token key and the job's uid, so a Secret that is lost or created twice has the same content.

Certificates are renewed every few days. To rotate the authority, put the new one before the old one
in ``ca.crt``: workers trust both, and the first one issues new certificates.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import secrets
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.protocol.auth.certificates import (
    CertificateError,
    Pair,
    authority,
    check_certificate,
    check_pair,
    is_renewal_due,
    issue,
    only_certificates,
)
from fedcore.protocol.auth.keys import coordinator_key, public_text
from fedcore.protocol.auth.tokens import make_token
from fedcore_operator.errors import CredentialsError
from fedcore_operator.resources.secrets import certificate_names

if TYPE_CHECKING:
    from fedcore_operator.api.job import StoredJob
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.clients.kubernetes_api import KubernetesApi
    from fedcore_operator.resources.metadata import Manifest

_AUTHORITY_VALID = timedelta(days=3650)
_CERTIFICATE_VALID = timedelta(days=7)
"""A certificate is renewed after half of this lifetime, so the operator may be down for a long
weekend."""
_MOUNT_SECONDS = 150
"""How long to wait for a new Secret to appear in the mounted volume. The kubelet updates volumes
about once a minute."""


@dataclass(frozen=True, slots=True)
class OperatorCredentials:
    """A certificate authority, any additional trusted authorities, and the key from which job keys
    are derived.
    """

    signer: Pair
    token_key: bytes

    def job_key(self, job: StoredJob) -> str:
        """Return the key for a job's worker tokens. It is deterministic."""
        return hmac.new(self.token_key, job.uid.encode(), hashlib.sha256).hexdigest()

    def coordinator_key(self, job: StoredJob) -> str:
        """Return the public key of the job's coordinator, by which sites identify it."""
        return public_text(coordinator_key(self.job_key(job)))

    def pod_signature(self, job_uid: str, pod: str) -> str:
        """Return the signature that proves that the operator created this pod.

        Labels and owner references can be forged.
        """
        return hmac.new(self.token_key, f"{job_uid}/{pod}".encode(), hashlib.sha256).hexdigest()

    def secret_files(self, job: StoredJob, index: int | None, attempt: int) -> dict[str, str]:
        """Return the files of a pod's Secret: a worker's token, or the coordinator's keys."""
        key = self.job_key(job)
        if index is not None:
            return {"token": make_token(key, index, attempt)}
        # The certificate for this key is renewed, so it is an annotation of the pod.
        tls_key = self.certificate(job, attempt, datetime.now(UTC)).key
        return {"token.key": key, "tls.key": tls_key.decode("ascii")}

    def certificate(self, job: StoredJob, attempt: int, now: datetime) -> Pair:
        """Issue a certificate for an attempt of the job's coordinator, always with the same key."""
        names = certificate_names(job)
        seed = hmac.digest(self.token_key, f"tls {job.uid} {attempt}".encode(), "sha512")
        return issue(
            self.signer,
            names[0],
            dns_names=names,
            ip_addresses=(),
            now=now,
            valid=_CERTIFICATE_VALID,
            seed=seed,
        )

    def pod_certificates(
        self, job: StoredJob, index: int | None, attempt: int, now: datetime, present: str = ""
    ) -> str:
        """Return the certificates (PEM) that a pod needs now: its own for the coordinator, and the
        CA certificates for a worker.

        ``present`` holds the pod's current certificates. A coordinator keeps them until renewal is
        due.
        """
        if index is not None:
            return self.signer.certificate.decode("ascii")
        if present and not is_renewal_due(present.encode(), self.signer.certificate, now):
            return present
        return self.certificate(job, attempt, now).certificate.decode("ascii")


async def open_credentials(kube: KubernetesApi, settings: OperatorSettings) -> OperatorCredentials:
    """Read the credentials from the mounted Secret, or create both if there is none.

    Raises
    ------
    CredentialsError
        They cannot be read, or the Secret cannot be created.
    """
    folder = Path(settings.ca_dir)
    mounted = _read(folder)
    if mounted is not None:
        return mounted
    created = await asyncio.to_thread(_create)
    files = {
        "ca.crt": created.signer.certificate.decode("ascii"),
        "ca.key": created.signer.key.decode("ascii"),
        "token.key": created.token_key.hex(),
    }
    response = await kube.create(_secret(settings.ca_secret, files, settings))
    if response.ok:
        log_event(
            "authority_made", secret=settings.ca_secret, namespace=settings.operator_namespace
        )
        return created
    secret = f"Secret {settings.ca_secret} in namespace {settings.operator_namespace}"
    if response.status.code != 409:
        raise CredentialsError(f"cannot create {secret}: {response.status.message}")
    log_event("authority_awaited", secret=settings.ca_secret, folder=str(folder))
    deadline = asyncio.get_running_loop().time() + _MOUNT_SECONDS
    while asyncio.get_running_loop().time() < deadline:
        mounted = _read(folder)
        if mounted is not None:
            return mounted
        await asyncio.sleep(1)
    raise CredentialsError(
        f"{secret} exists but is not mounted at {folder}; mount it there, or delete it and the "
        "operator creates a new one"
    )


async def create_hub_key(
    kube: KubernetesApi, settings: OperatorSettings, credentials: OperatorCredentials
) -> None:
    """Create the Secret with the hub's private and public key, unless it exists.

    Raises
    ------
    CredentialsError
        The API server refuses it.
    """
    key = hmac.new(credentials.token_key, b"hub", hashlib.sha256).hexdigest()
    files = {"key": key, "public": public_text(coordinator_key(key))}
    response = await kube.create(_secret(settings.hub_secret, files, settings))
    if not response.ok and response.status.code != 409:
        raise CredentialsError(
            f"cannot create Secret {settings.hub_secret}: {response.status.message}"
        )


def reload_credentials(
    settings: OperatorSettings, current: OperatorCredentials
) -> OperatorCredentials:
    """Return the credentials of the mounted Secret, or the current ones if it has none to use."""
    try:
        mounted = _read(Path(settings.ca_dir))
    except CredentialsError as error:
        log_event(
            "authority_ignored", at="warning", error=str(error), message="keeping the one in use"
        )
        return current
    if mounted is None or mounted == current:
        return current
    log_event("authority_loaded", folder=settings.ca_dir)
    return mounted


def _secret(name: str, files: dict[str, str], settings: OperatorSettings) -> Manifest:
    """Return a Secret in the operator's own namespace."""
    metadata = {"name": name, "namespace": settings.operator_namespace}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": files}


def _create() -> OperatorCredentials:
    return OperatorCredentials(
        authority("fedcore", now=datetime.now(UTC), valid=_AUTHORITY_VALID), secrets.token_bytes(32)
    )


def _read(folder: Path) -> OperatorCredentials | None:
    repair = "delete the Secret that is mounted there, and the operator creates a new one"
    try:
        pair = Pair((folder / "ca.crt").read_bytes(), (folder / "ca.key").read_bytes())
        token_key = bytes.fromhex((folder / "token.key").read_text("ascii").strip())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise CredentialsError(f"cannot read {folder}: {error}; {repair}") from error
    try:
        check_certificate(pair.certificate, datetime.now(UTC))
        check_pair(pair)
        # Pods receive the whole certificate file.
        pair = Pair(only_certificates(pair.certificate), pair.key)
    except CertificateError as error:
        raise CredentialsError(
            f"the certificate authority in {folder} {error}; {repair}"
        ) from error
    return OperatorCredentials(pair, token_key)
