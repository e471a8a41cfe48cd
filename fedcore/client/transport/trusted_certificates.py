"""The certificates that a worker trusts, and what to say if the coordinator's is not among them."""

from __future__ import annotations

import ssl
import threading
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import Fingerprint, fingerprint
from fedcore.client.transport.errors import CaFileError, WrongCoordinatorError
from fedcore.protocol.auth.fingerprints import certificate_fingerprint

if TYPE_CHECKING:
    from pathlib import Path


_CERTIFICATE_PROBLEMS = {
    9: "is not valid yet",
    10: "has expired",
    62: "is not valid for this host name",
    64: "is not valid for this IP address",
}
"""Descriptions of certificate problems by OpenSSL's error code (``x509_vfy.h``). The ssl module has
no names for these codes."""


class TrustStore:
    """The certificates that the worker trusts.

    They are reloaded when the file changes and after a verification failure.

    Parameters
    ----------
    ca_file : Path or None
        Certificates in PEM format; None for the system's certificates.
    pinned : str
        If given, the SHA-256 of the only certificate to trust, whatever its names and dates.
    """

    def __init__(self, ca_file: Path | None, pinned: str = "") -> None:
        self._pinned = pinned
        self._ca_file = ca_file
        self._lock = threading.Lock()
        self._context: ssl.SSLContext | None = None
        self._loaded_file: Fingerprint = None

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for new connections, which also checks the host name.

        Raises
        ------
        CaFileError
            The file cannot be read or has no certificate.
        """
        with self._lock:
            current = None if self._ca_file is None else fingerprint(self._ca_file)
            if self._context is None or current != self._loaded_file:
                self._context = self._load()
                self._loaded_file = current
            return self._context

    def reload(self) -> None:
        """Read the certificates again for the next connection."""
        with self._lock:
            self._context = None

    def explain(self, error: ssl.SSLCertVerificationError) -> str:
        """Return why the coordinator's certificate was rejected, and what to check."""
        problem = _CERTIFICATE_PROBLEMS.get(error.verify_code, "is not trusted")
        if self._ca_file is None:
            trusted = "the system's certificates"
        else:
            trusted = f"--ca-file {self._ca_file}"
        return (
            f"the coordinator's certificate {problem}: {error.verify_message.rstrip('.')} "
            f"(checked against {trusted})"
        )

    def _load(self) -> ssl.SSLContext:
        if self._pinned:
            return _pinning_context(self._pinned)
        try:
            context = ssl.create_default_context(cafile=self._ca_file)
        except ssl.SSLError:
            raise CaFileError(
                f"--ca-file: {self._ca_file} has no certificate in PEM format"
            ) from None
        except OSError as error:
            raise CaFileError(f"--ca-file: cannot read {self._ca_file}: {error.strerror}") from None
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # Python's default since 3.13; Squid's certificates lack a key identifier.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


def _pinning_context(pinned: str) -> ssl.SSLContext:
    """Return a context whose handshakes fail unless the server has this certificate."""

    class PinnedSocket(ssl.SSLSocket):
        def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002 - ssl's signature
            # The handshake proves that the server has the certificate's key. Nothing is sent yet.
            super().do_handshake(block)
            certificate = self.getpeercert(binary_form=True) or b""
            if certificate_fingerprint(certificate) != pinned:
                self.close()
                raise WrongCoordinatorError

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the fingerprint takes the place of an authority
    context.sslsocket_class = PinnedSocket
    return context
