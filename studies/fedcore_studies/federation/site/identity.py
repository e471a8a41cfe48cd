"""How a site authenticates itself and verifies the coordinator or hub."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.protocol.auth.keys import check_challenge, prove, read_site_key

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.client.options import WorkerOptions
    from fedcore.client.transport.http import HttpClient


def prove_identity(
    client: HttpClient, key: Path, site: str, index: int, attempt: int, public_key: str
) -> str:
    """Request a challenge and return the token that answers it. ``public_key`` is the peer's key.

    Raises
    ------
    ValueError
        The site's key cannot be read, or the challenge is not signed with the peer's key.
    """
    private = read_site_key(key)
    question = secrets.token_hex(16)
    answer: Any = client.call("fedcore.challenge", (question,))
    fields = answer if isinstance(answer, dict) else {}
    nonce = str(fields.get("nonce", ""))
    signature = str(fields.get("signature", ""))
    if not check_challenge(public_key, question, nonce, signature):
        raise ValueError(
            f"the server does not have the key {public_key}; ask the organizer for the right key "
            "and address"
        )
    return prove(private, site, index, attempt, nonce, public_key)


def prove_site(options: WorkerOptions, client: HttpClient) -> str:
    """Return the token with which the worker of a site registers.

    Raises
    ------
    WorkerExitError
        See `prove_identity`.
    """
    assert options.site_key is not None
    assert options.index is not None
    try:
        return prove_identity(
            client,
            options.site_key,
            options.site,
            options.index,
            options.attempt,
            options.coordinator_key,
        )
    except ValueError as error:
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, str(error))) from None
