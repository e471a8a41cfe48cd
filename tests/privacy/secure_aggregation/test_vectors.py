"""The published test vectors, and a second implementation of a member's masks from the text of
docs/reference/protocol.md.
"""

from __future__ import annotations

import hashlib
import json
from fractions import Fraction
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from safetensors.numpy import load

from support.sum_vectors import make_vectors

FILE = Path(__file__).parents[3] / "docs" / "secure-aggregation-vectors.json"


def test_published_vectors_are_those_of_the_code():
    assert json.loads(json.dumps(make_vectors())) == json.loads(FILE.read_text())


def test_upload_follows_from_the_vectors_alone():
    vectors = json.loads(FILE.read_text())

    def hkdf(secret, purpose):
        return HKDF(SHA256(), 32, None, f"fedcore {purpose}".encode()).derive(secret)

    base, trained = (
        load(bytes.fromhex(text)) for text in (vectors["base_file"], vectors["trained_files"][1])
    )
    samples, (exponent,) = vectors["samples"][1], vectors["agreed_exponents"]
    assert exponent == max(own for (own,) in vectors["exponents"])
    deltas = [
        Fraction(float(new)) - Fraction(float(old))
        for new, old in zip(trained["weight"], base["weight"], strict=True)
    ]
    elements = [int(trained["count"][0]) * samples]
    elements += [int(Fraction(float(value)) * 2**149) * samples for value in trained["bias"]]
    elements += [round(delta * samples / Fraction(2) ** (exponent - 33)) for delta in deltas]
    sizes = [16, 40, 40, 5, 5, 5]

    def add_mask(key, sign):
        stream = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()
        return [
            element + sign * int.from_bytes(stream.update(bytes(size)), "little")
            for element, size in zip(elements, sizes, strict=True)
        ]

    def packed():
        return b"".join(
            (element % 256**size).to_bytes(size, "little")
            for element, size in zip(elements, sizes, strict=True)
        ).hex()

    assert packed() == vectors["uploads_without_masks"][1]
    root = bytes.fromhex(vectors["roots"][1])
    purpose = (
        f"mask {vectors['cohort']} "
        f"{hashlib.sha256(exponent.to_bytes(2, 'little', signed=True)).hexdigest()}"
    )
    pair = X25519PrivateKey.from_private_bytes(hkdf(root, "pair"))
    own = bytearray(hkdf(root, "own"))
    own[0], own[31] = own[0] & 0xF8, own[31] & 0x7F | 0x40
    elements = add_mask(hkdf(bytes(own), purpose), 1)
    for index, offer in enumerate(vectors["offers"]):
        if index != 1:
            common = pair.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(offer["pair"])))
            elements = add_mask(hkdf(common, purpose), 1 if index > 1 else -1)
    assert packed() == vectors["uploads"][1]
