"""The coordinator's certificate. It is reloaded when its files change.

On a cluster the files are in a volume and are renewed while the job runs. If only one of them has
been replaced so far, they do not match: then the coordinator keeps the current certificate until
the next change.
"""

from __future__ import annotations

import ssl
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import Fingerprint, fingerprint
from fedcore._util.process.log import log_event
from fedcore.coordinator.errors import ServerCertificateError
from fedcore.protocol.auth.certificates import CertificateError, Pair, check_certificate, check_pair

if TYPE_CHECKING:
    from pathlib import Path


class ServerCertificate:
    """A certificate with its key.

    Parameters
    ----------
    certificate, key : Path
        Files in PEM format: the certificate, followed by intermediate ones, and its key without a
        passphrase.

    Raises
    ------
    ServerCertificateError
        They cannot be used.

    Attributes
    ----------
    context : ssl.SSLContext
        For new connections.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        self._certificate = certificate
        self._key = key
        self._last_fingerprints = self._fingerprints()
        self.context = self._load()

    def renewed(self) -> bool:
        """Check the files and return whether ``context`` was replaced.

        Changed files that cannot be used are logged.
        """
        fingerprints = self._fingerprints()
        if fingerprints == self._last_fingerprints:
            return False
        self._last_fingerprints = fingerprints
        try:
            self.context = self._load()
        except ServerCertificateError as error:
            log_event(
                "certificate_ignored", error=str(error), message="keeping the certificate in use"
            )
            return False
        return True

    def _fingerprints(self) -> tuple[Fingerprint, Fingerprint]:
        return fingerprint(self._certificate), fingerprint(self._key)

    def _load(self) -> ssl.SSLContext:
        """Return a context for the files as they are now, or raise `ServerCertificateError`."""
        # Check them first, because OpenSSL's messages do not say which file is wrong, or how.
        pair = Pair(_read("--tls-cert", self._certificate), _read("--tls-key", self._key))
        try:
            until = check_certificate(pair.certificate, datetime.now(UTC))
        except CertificateError as error:
            raise ServerCertificateError(f"--tls-cert: {self._certificate} {error}") from None
        try:
            check_pair(pair)
        except CertificateError as error:
            raise ServerCertificateError(
                f"--tls-key: {self._key} {error} (--tls-cert: {self._certificate})"
            ) from None

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
        context.set_alpn_protocols(["http/1.1"])
        try:
            context.load_cert_chain(self._certificate, self._key, password="")
        except (OSError, ValueError) as error:
            # Only OpenSSL notices short keys and broken intermediate certificates.
            reason = getattr(error, "reason", None) or error
            raise ServerCertificateError(
                f"--tls-cert: {self._certificate} with --tls-key {self._key} cannot be used: "
                f"{reason}"
            ) from None
        log_event(
            "certificate_loaded", file=self._certificate, valid_until=f"{until:%Y-%m-%dT%H:%M:%SZ}"
        )
        return context


def _read(flag: str, path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ServerCertificateError(f"{flag}: {path}: {error.strerror}") from None
