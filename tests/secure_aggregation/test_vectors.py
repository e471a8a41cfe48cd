"""The published test vectors, and a second implementation of a member's masks from the text of docs/privacy.md."""

from __future__ import annotations

import json
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from support.sum_vectors import make_vectors

FILE = Path(__file__).parents[2] / "docs" / "secure-aggregation-vectors.json"


def test_published_vectors_are_those_of_the_code():
    assert json.loads(json.dumps(make_vectors())) == json.loads(FILE.read_text())


def test_upload_follows_from_the_vectors_alone():
    vectors = json.loads(FILE.read_text())

    def hkdf(secret, purpose):
        return HKDF(SHA256(), 32, None, f"fedcore {purpose}".encode()).derive(secret)

    def mask(key):
        stream = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor().update(bytes(8 * 5))
        return [int.from_bytes(stream[start : start + 5], "little") for start in range(0, 25, 5)]

    root, purpose = bytes.fromhex(vectors["roots"][1]), f"mask {vectors['cohort']}"
    pair = X25519PrivateKey.from_private_bytes(hkdf(root, "pair"))
    own = bytearray(hkdf(root, "own"))
    own[0], own[31] = own[0] & 0xF8, own[31] & 0x7F | 0x40
    words = [word + other for word, other in zip(vectors["words"][1], mask(hkdf(bytes(own), purpose)), strict=True)]
    for index, offer in enumerate(vectors["offers"]):
        if index != 1:
            common = pair.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(offer["pair"])))
            sign = 1 if index > 1 else -1
            words = [word + sign * other for word, other in zip(words, mask(hkdf(common, purpose)), strict=True)]
    assert b"".join((word % 2**40).to_bytes(5, "little") for word in words).hex() == vectors["uploads"][1]
