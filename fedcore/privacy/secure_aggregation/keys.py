"""A member's secrets, all derived from one root, and the keys that two members share.

Each secret is an X25519 private key. Its public key verifies that the other members' shares
reconstructed the right secret.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedcore.privacy.secure_aggregation.shamir import PRIME

KEY_BYTES = 32
_ANY_KEY = X25519PrivateKey.from_private_bytes(bytes(KEY_BYTES))
_NONCE = bytes(12)
"""A fixed nonce is safe because each key encrypts only one message."""


def derive(secret: bytes, purpose: str, size: int = KEY_BYTES) -> bytes:
    """Return a key for one purpose: HKDF-SHA256 without salt."""
    return HKDF(SHA256(), size, None, f"fedcore {purpose}".encode()).derive(secret)


@dataclass(frozen=True)
class Secret:
    """An X25519 private key, as 32 bytes."""

    raw: bytes
    _exchanged: dict[str, bytes] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    """Cache of shared secrets, by the other member's public key. Several steps of a sum derive keys
    from the same one."""

    @classmethod
    def from_root(cls, root: bytes, purpose: str) -> Secret:
        """Derive a secret from a member's root."""
        raw = bytearray(derive(root, purpose))
        # Clamp as in RFC 7748 now, so that the secret-shared number is the one that is used.
        raw[0] &= 0xF8
        raw[31] = (raw[31] & 0x7F) | 0x40
        return cls(bytes(raw))

    @classmethod
    def from_number(cls, number: int) -> Secret:
        """Return the secret that was reconstructed from shares."""
        return cls(number.to_bytes(KEY_BYTES, "little"))

    @property
    def number(self) -> int:
        """The secret as a field element. Two of the 2**251 keys do not fit, which is negligible."""
        return int.from_bytes(self.raw, "little") % PRIME

    @cached_property
    def _key(self) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(self.raw)

    @property
    def public(self) -> str:
        """The public key in hex."""
        return self._key.public_key().public_bytes_raw().hex()

    def derive(self, purpose: str) -> bytes:
        """Return a key that only this member knows."""
        return derive(self.raw, purpose)

    def common(self, other: str, purpose: str) -> bytes:
        """Return a key that only this member and the one with the public key ``other`` know.

        Raises
        ------
        ValueError
            The public key is a low-order point, which gives everybody the same shared secret.
        """
        if other not in self._exchanged:
            self._exchanged[other] = self._key.exchange(_parse_public(other))
        return derive(self._exchanged[other], purpose)


def _parse_public(text: str) -> X25519PublicKey:
    return X25519PublicKey.from_public_bytes(bytes.fromhex(text))


def is_weak(public: str) -> bool:
    """Return whether a public key is a low-order point."""
    try:
        _ANY_KEY.exchange(_parse_public(public))
    except ValueError:
        return True
    return False


def coefficients(root: bytes, purpose: str, count: int) -> list[int]:
    """Return the random coefficients for `shamir.split`.

    They are derived from the root, so that a restarted worker creates the same shares.
    """
    # With twice as many bytes as the prime has, the remainder has no measurable bias.
    return [
        int.from_bytes(derive(root, f"{purpose} {number}", 2 * KEY_BYTES), "little") % PRIME
        for number in range(count)
    ]


def encrypt_share(key: bytes, content: bytes) -> bytes:
    """Encrypt a share. The key must never encrypt anything else."""
    return ChaCha20Poly1305(key).encrypt(_NONCE, content, None)


def decrypt_share(key: bytes, ciphertext: bytes) -> bytes:
    """Decrypt a share.

    Raises
    ------
    cryptography.exceptions.InvalidTag
        It was encrypted with a different key, or tampered with.
    """
    return ChaCha20Poly1305(key).decrypt(_NONCE, ciphertext, None)
