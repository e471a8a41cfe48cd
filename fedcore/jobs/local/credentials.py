"""Tokens and TLS certificate for the processes of one run.

They are in the run's private directory, which is emptied whenever a run starts, resumes or ends,
unless its workers are on other machines (`fedcore.jobs.machines.credentials`).
The key of the certificate authority is never written, so it cannot issue further certificates.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.ports import LOOPBACK
from fedcore.protocol.auth.tokens import make_token, new_key, read_key

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

_VALID = timedelta(days=3650)
"""Longer than any run. Renewal would add no security: only the run's own workers trust the
authority, and nobody has its key."""
_PRIVATE_MODE = 0o600


class RunCredentials:
    """Credential files in a private directory."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.token_key = folder / "token.key"
        """The key for the workers' tokens, which only the coordinator reads."""
        self.authority = folder / "ca.crt"
        """The certificate authority that workers trust."""
        self.certificate = folder / "tls.crt"
        """The coordinator's certificate."""
        self.key = folder / "tls.key"
        """The key of the coordinator's certificate."""

    def make_key(self) -> None:
        """Write a new key, which invalidates all earlier tokens."""
        write_atomically(self.token_key, new_key(), mode=_PRIVATE_MODE)

    def make_token(self, index: int, attempt: int) -> Path:
        """Write the token for an attempt of a worker, and return its file."""
        path = self._folder / f"worker-{index}.token"
        token = make_token(read_key(self.token_key), index, attempt)
        write_atomically(path, token, mode=_PRIVATE_MODE)
        return path

    def make_certificate(self, job: str, now: datetime) -> None:
        """Create an authority and a certificate for this machine, both valid for ten years."""
        # Slow import, and not always needed.
        from fedcore.protocol.auth.certificates import authority, issue

        signer = authority(f"fedcore run of {job}", now=now, valid=_VALID)
        coordinator = issue(
            signer,
            "coordinator",
            dns_names=["localhost"],
            ip_addresses=[LOOPBACK, "::1"],
            now=now,
            valid=_VALID,
        )
        for path, content in (
            (self.authority, signer.certificate),
            (self.certificate, coordinator.certificate),
            (self.key, coordinator.key),
        ):
            write_atomically(path, content.decode("ascii"), mode=_PRIVATE_MODE)
