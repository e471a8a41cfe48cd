"""Mutual authentication of sites and coordinators with key pairs.

Only public keys are exchanged, so no secret is ever sent.

A site's worker requests a challenge and includes a random string. The coordinator responds with a
nonce and signs both. The worker signs the nonce together with the coordinator's public key, its own
index and its attempt, and registers with that signature as its token. A coordinator therefore
cannot replay a site's signature to join another coordinator's job.

The attempt is always 1. A higher attempt would replace a connected worker, which would let anyone
with a copy of the key lock out its owner. A site authenticates to a hub in the same way
(`fedcore.federation.offers`), with index and attempt 0.

Signatures are Ed25519 (RFC 8032).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
import secrets
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from fedcore.protocol.auth.tokens import Identity, create_secret

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from pathlib import Path


PREFIX = "ed25519:"
NONCE_SECONDS = 60.0
"""Lifetime of a challenge, measured only by the coordinator's clock."""
SITE = "site/"
"""Prefix of every token that a site creates."""
_PROOF = re.compile(
    SITE
    + r"([a-z0-9-]{1,63})/([0-9]{1,5})/([0-9]{1,9})/([0-9a-f.]{1,128})/([A-Za-z0-9+=_-]{86,88})"
)


def create_site_key(path: Path) -> bool:
    """Write a new private key to its file, see `create_secret`."""
    return create_secret(
        path,
        Ed25519PrivateKey.generate().private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
        ),
    )


def read_site_key(path: Path) -> Ed25519PrivateKey:
    """Read a private key from its file.

    Raises
    ------
    ValueError
        The file cannot be used; the message names it and the problem.
    """
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except (ValueError, TypeError):
        raise ValueError(
            f"{path} is not the private key of a site; `fedcore site init NAME` creates one"
        ) from None
    if isinstance(key, Ed25519PrivateKey):
        return key
    raise ValueError(
        f"{path} contains a different type of key; `fedcore site init NAME` creates one"
    )


def public_text(key: Ed25519PrivateKey) -> str:
    """Return the public key as text, such as ``ed25519:...``."""
    raw = key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    return PREFIX + base64.b64encode(raw).decode()


def show_fingerprint(text: str) -> str:
    """Return 160 bits of a text's SHA-256 in groups of four digits, for people to compare
    by phone.
    """
    return " ".join(re.findall("....", hashlib.sha256(text.encode()).hexdigest()[:40]))


def read_public(text: str) -> Ed25519PublicKey:
    """Parse a public key.

    Raises
    ------
    ValueError
        The text is not a public key.
    """
    try:
        if text.startswith(PREFIX):
            return Ed25519PublicKey.from_public_bytes(
                base64.b64decode(text.removeprefix(PREFIX), validate=True)
            )
    except ValueError:
        pass
    raise ValueError(
        f'"{text}" is not a public key; a public key starts with "{PREFIX}" and has '
        f"{len(PREFIX) + 44} characters"
    )


def coordinator_key(token_key: str) -> Ed25519PrivateKey:
    """Return the coordinator's key pair, which is derived from its token key."""
    return Ed25519PrivateKey.from_private_bytes(
        hmac.new(token_key.encode(), b"coordinator", hashlib.sha256).digest()
    )


def sign(key: Ed25519PrivateKey, text: bytes) -> str:
    """Sign a text.

    Its first line must state its purpose (domain separation), so that the signature cannot be
    reused elsewhere.
    """
    return base64.urlsafe_b64encode(key.sign(text)).decode()


def prove(
    key: Ed25519PrivateKey, site: str, index: int, attempt: int, nonce: str, coordinator: str
) -> str:
    """Answer a challenge: return the token with which a site registers one worker.

    ``coordinator`` is the other side's public key.
    """
    return f"{SITE}{site}/{index}/{attempt}/{nonce}/{sign(key, _statement(site, index, attempt, nonce, coordinator))}"  # noqa: E501


def check_challenge(coordinator: str, question: str, nonce: str, signature: str) -> bool:
    """Return whether a challenge comes from the coordinator with this public key."""
    return is_signed(coordinator, signature, _challenge(question, nonce))


def _statement(site: str, index: int, attempt: int, nonce: str, coordinator: str) -> bytes:
    return f"fedcore site\n{site}\n{index}\n{attempt}\n{nonce}\n{coordinator}".encode()


def _challenge(question: str, nonce: str) -> bytes:
    return f"fedcore coordinator\n{question}\n{nonce}".encode()


def is_signed(public: str, signature: str, text: bytes) -> bool:
    """Return whether the holder of this public key has signed the text."""
    try:
        read_public(public).verify(base64.urlsafe_b64decode(signature), text)
    except (ValueError, InvalidSignature):
        return False
    return True


@dataclass(frozen=True, slots=True)
class Challenge:
    """A nonce for a site to sign, itself signed by the coordinator."""

    nonce: str
    signature: str


class KnownSite(Protocol):
    """What authentication needs to know about a site of a job (`fedcore.spec.Site`)."""

    @property
    def name(self) -> str:
        """The site's name."""

    @property
    def public_key(self) -> str | None:
        """Its key, or None if the organizer does not have it yet."""

    @property
    def slots(self) -> Collection[int]:
        """The indexes of its workers."""

    @property
    def suspended(self) -> bool:
        """Whether it is locked out."""


class Challenger:
    """Issues and verifies challenges on the coordinator.

    Unanswered challenges are not stored, so requesting many costs no memory.

    Parameters
    ----------
    token_key : str
        The key for the workers' tokens, from which the coordinator's own key pair is derived.
    clock : callable, optional
        Seconds since 1970. Only this clock matters, so a site's clock may be wrong.
    """

    def __init__(self, token_key: str, clock: Callable[[], float] = time.time) -> None:
        self._secret = hmac.new(
            token_key.encode(), b"challenges", hashlib.sha256
        ).digest()  # derived, so that challenges survive a coordinator restart
        self._key = coordinator_key(token_key)
        self._clock = clock
        self._answered: dict[str, float] = {}
        self.public = public_text(self._key)

    def challenge(self, question: str) -> Challenge:
        """Create a challenge for a site and sign it together with the site's random string."""
        until = f"{int((self._clock() + NONCE_SECONDS) * 1000):x}.{secrets.token_hex(16)}"
        nonce = f"{until}.{self._seal(until)}"
        return Challenge(nonce, self.sign(_challenge(question, nonce)))

    def sign(self, text: bytes) -> str:
        """Sign a text with the coordinator's key; see the function of this name."""
        return sign(self._key, text)

    def identify(self, token: str, sites: Sequence[KnownSite]) -> Identity | None:
        """Return the worker that a site's token authenticates, or None if the token is invalid,
        expired or already used (see `accept`).
        """
        found = _PROOF.fullmatch(token)
        if found is None:
            return None
        name, index, attempt = found[1], int(found[2]), int(found[3])
        site = next(
            (
                site
                for site in sites
                if site.name == name and index in site.slots and not site.suspended
            ),
            None,
        )
        proven = site is not None and attempt == 1 and self._is_proven(found, site.public_key)
        return Identity(index, attempt) if proven else None

    def asks(self, token: str, name: str, public_key: str | None) -> bool:
        """Return whether the token authenticates a request for jobs from the site with this name
        and key.
        """
        found = _PROOF.fullmatch(token)
        return (
            found is not None
            and (found[1], int(found[2]), int(found[3])) == (name, 0, 0)
            and self._is_proven(found, public_key)
        )

    def _is_proven(self, found: re.Match[str], public_key: str | None) -> bool:
        """Return whether a token is signed with this site's key and answers a recent, unused
        challenge.
        """
        nonce = found[4]
        until, _, seal = nonce.rpartition(".")
        if (
            not hmac.compare_digest(self._seal(until), seal)
            or int(until.partition(".")[0], 16) < self._clock() * 1000
        ):
            return False
        statement = _statement(found[1], int(found[2]), int(found[3]), nonce, self.public)
        return (
            public_key is not None
            and nonce not in self._answered
            and is_signed(public_key, found[5], statement)
        )

    def accept(self, token: str) -> None:
        """Mark a token as used until it expires."""
        now = self._clock() * 1000
        self._answered = {nonce: until for nonce, until in self._answered.items() if until >= now}
        nonce = token.split("/")[4]
        self._answered[nonce] = int(nonce.partition(".")[0], 16)

    def _seal(self, until: str) -> str:
        return hmac.new(self._secret, until.encode(), hashlib.sha256).hexdigest()[:32]
