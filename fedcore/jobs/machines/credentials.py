"""The certificate and tokens of a coordinator whose workers are on other machines.

They stay in the run directory, so that the same join strings work after a restart.
"""

from __future__ import annotations

import ssl
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.addresses import host_port
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.credentials import RunCredentials
from fedcore.jobs.machines.join import Join
from fedcore.protocol.auth.fingerprints import certificate_fingerprint
from fedcore.protocol.auth.tokens import make_token, read_key
from fedcore.protocol.run_files import JOIN

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.spec import FederatedJob


def write_join_files(run_dir: Path, job: FederatedJob, host: str, port: int) -> list[Path]:
    """Create the credentials unless the run has them, and return each worker's join file.

    Raises
    ------
    JobError
        The credentials are damaged, or cannot be written.
    """
    folder = run_dir / JOIN
    credentials = RunCredentials(folder)
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        # The key is written last, so it shows that all files are there.
        if not credentials.token_key.exists():
            credentials.make_certificate(job.metadata.name, datetime.now(UTC))
            credentials.make_key()
        key = read_key(credentials.token_key)
        certificate = ssl.PEM_cert_to_DER_cert(credentials.certificate.read_text("ascii"))

        address = host_port(host, port)
        fingerprint = certificate_fingerprint(certificate)
        files = []
        for index in range(job.spec.workers.replicas):
            join = Join(address, fingerprint, make_token(key, index), index)
            files.append(folder / f"worker-{index}.txt")
            write_atomically(files[-1], f"{join.to_text()}\n", mode=0o600)
    except (OSError, ValueError) as error:
        raise JobError(
            f"cannot use the credentials in {folder}: {error}; delete that folder to create new "
            "ones, and give each worker its new join string"
        ) from None
    return files
