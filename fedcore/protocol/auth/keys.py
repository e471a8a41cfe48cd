"""Mutual authentication of sites and coordinators with key pairs.

Only public keys are exchanged, so no secret is ever sent.

A site's worker requests a challenge and includes a random string. The coordinator responds with a
nonce and signs both. The worker signs the nonce together with the coordinator's public key, its own
index and its attempt, and registers with that signature as its token. A coordinator therefore
cannot replay a site's signature to join another coordinator's job.

The attempt is always 1. A higher attempt would replace a connected worker, which would let anyone
with a copy of the key lock out its owner. A site authenticates to a hub in the same way
(see docs/reference/protocol.md), with index and attempt 0.

Signatures are Ed25519 (RFC 8032).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from cryptography.exceptions import InternalError, InvalidSignature, UnsupportedAlgorithm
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
"""A site's token. The groups are the fields of `_SiteProof`."""
_PUBLIC_KEY_CHARS = len(PREFIX) + 44  # 32 bytes in base64


def create_site_key(path: Path) -> bool:
    """Write a new private key to its file, see `create_secret`."""
    key = Ed25519PrivateKey.generate()
    return create_secret(path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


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
    except (ValueError, TypeError, UnsupportedAlgorithm, InternalError):
        raise ValueError(
            f"{path} is not the private key of a site; `fedcore site join` creates one"
        ) from None
    if isinstance(key, Ed25519PrivateKey):
        return key
    raise ValueError(f"{path} contains a different type of key; `fedcore site join` creates one")


def public_text(key: Ed25519PrivateKey) -> str:
    """Return the public key as text, such as ``ed25519:...``."""
    raw = key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    return PREFIX + base64.b64encode(raw).decode()


def show_fingerprint(text: str) -> str:
    """Return 160 bits of a text's SHA-256 in groups of four digits, to compare by phone."""
    digits = hashlib.sha256(text.encode()).hexdigest()[:40]
    return " ".join(re.findall(".{4}", digits))


def read_public(text: str) -> Ed25519PublicKey:
    """Parse a public key.

    Raises
    ------
    ValueError
        The text is not a public key.
    """
    if text.startswith(PREFIX):
        with suppress(ValueError):
            raw = base64.b64decode(text.removeprefix(PREFIX), validate=True)
            return Ed25519PublicKey.from_public_bytes(raw)
    raise ValueError(
        f'"{text}" is not a public key; '
        f'a public key starts with "{PREFIX}" and has {_PUBLIC_KEY_CHARS} characters'
    )


def coordinator_key(token_key: str) -> Ed25519PrivateKey:
    """Return the coordinator's key pair, which is derived from its token key."""
    return Ed25519PrivateKey.from_private_bytes(_derive_secret(token_key, b"coordinator"))


def _derive_secret(token_key: str, purpose: bytes) -> bytes:
    return hmac.new(token_key.encode(), purpose, hashlib.sha256).digest()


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
    signature = sign(key, _proof_text(site, index, attempt, nonce, coordinator))
    return f"{SITE}{site}/{index}/{attempt}/{nonce}/{signature}"


def check_challenge(coordinator: str, question: str, nonce: str, signature: str) -> bool:
    """Return whether a challenge comes from the coordinator with this public key."""
    return is_signed(coordinator, signature, _challenge_text(question, nonce))


def _proof_text(site: str, index: int, attempt: int, nonce: str, coordinator: str) -> bytes:
    return f"fedcore site\n{site}\n{index}\n{attempt}\n{nonce}\n{coordinator}".encode()


def _challenge_text(question: str, nonce: str) -> bytes:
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


class _SiteProof(NamedTuple):
    """The parts of a token that `prove` has made. Nothing in it is verified."""

    site: str
    worker_index: int
    attempt: int
    nonce: str
    signature: str


def _parse_proof(token: str) -> _SiteProof | None:
    match = _PROOF.fullmatch(token)
    if match is None:
        return None
    site, index, attempt, nonce, signature = match.groups()
    return _SiteProof(site, int(index), int(attempt), nonce, signature)


def claimed_site(token: str) -> str:
    """Return the site that a token names, unverified; empty if it is not a site's token."""
    proof = _parse_proof(token)
    return "" if proof is None else proof.site


def _expiry_ms(nonce: str) -> int:
    """Return when a nonce expires, in milliseconds since 1970."""
    expiry, _, _ = nonce.partition(".")
    return int(expiry, 16)


class Challenger:
    """Issues and verifies challenges on the coordinator.

    Unanswered challenges are not stored, so requesting many costs no memory. Instead, a nonce is
    ``EXPIRY.RANDOM.SEAL`` in hex, where the seal is a MAC that only this coordinator can compute.

    Parameters
    ----------
    token_key : str
        The key for the workers' tokens, from which the coordinator's own key pair is derived.
    clock : callable, optional
        Seconds since 1970. Only this clock matters, so a site's clock may be wrong.
    """

    def __init__(self, token_key: str, clock: Callable[[], float] = time.time) -> None:
        # Derived instead of random, so that challenges survive a restart of the coordinator.
        self._secret = _derive_secret(token_key, b"challenges")
        self._key = coordinator_key(token_key)
        self._clock = clock
        self._used_nonces: dict[str, int] = {}
        """The nonces that have been answered, each with its expiry in milliseconds."""
        self.public = public_text(self._key)

    def challenge(self, question: str) -> Challenge:
        """Create a challenge for a site and sign it together with the site's random string."""
        expiry_ms = int((self._clock() + NONCE_SECONDS) * 1000)
        content = f"{expiry_ms:x}.{secrets.token_hex(16)}"
        nonce = f"{content}.{self._seal(content)}"
        return Challenge(nonce, self.sign(_challenge_text(question, nonce)))

    def sign(self, text: bytes) -> str:
        """Sign a text with the coordinator's key; see the function of this name."""
        return sign(self._key, text)

    def identify(self, token: str, sites: Sequence[KnownSite]) -> Identity | None:
        """Return the worker that a site's token authenticates.

        Return None if the token is invalid, has expired or has been used (see `accept`).
        """
        proof = _parse_proof(token)
        if proof is None:
            return None
        for site in sites:
            if site.name == proof.site and proof.worker_index in site.slots and not site.suspended:
                # Only attempt 1 is accepted. A higher attempt would replace a connected worker, so
                # anyone with a copy of the key could lock out its owner.
                if proof.attempt == 1 and self._is_valid(proof, site.public_key):
                    return Identity(proof.worker_index, proof.attempt)
                return None
        return None

    def asks(self, token: str, name: str, public_key: str | None) -> bool:
        """Return whether a token authenticates the site with this name and key as a whole.

        A site asks for jobs with such a token, which has index and attempt 0.
        """
        proof = _parse_proof(token)
        if proof is None or proof.site != name:
            return False
        return proof.worker_index == 0 and proof.attempt == 0 and self._is_valid(proof, public_key)

    def _is_valid(self, proof: _SiteProof, public_key: str | None) -> bool:
        """Return whether a proof answers a recent, unused challenge with this key's signature."""
        # The seal comes first: only a nonce from this coordinator is sure to have an expiry.
        content, _, seal = proof.nonce.rpartition(".")
        if not hmac.compare_digest(self._seal(content), seal):
            return False
        if _expiry_ms(proof.nonce) < self._clock() * 1000:
            return False
        if public_key is None or proof.nonce in self._used_nonces:
            return False
        text = _proof_text(proof.site, proof.worker_index, proof.attempt, proof.nonce, self.public)
        return is_signed(public_key, proof.signature, text)

    def accept(self, token: str) -> None:
        """Mark a valid token as used, so that it cannot be replayed."""
        proof = _parse_proof(token)
        assert proof is not None
        # Nonces that have expired are refused anyway.
        now_ms = self._clock() * 1000
        self._used_nonces = {
            nonce: expiry for nonce, expiry in self._used_nonces.items() if expiry >= now_ms
        }
        self._used_nonces[proof.nonce] = _expiry_ms(proof.nonce)

    def _seal(self, content: str) -> str:
        return hmac.new(self._secret, content.encode(), hashlib.sha256).hexdigest()[:32]
