"""Identify a certificate without a certificate authority."""

import hashlib


def certificate_fingerprint(certificate: bytes) -> str:
    """Return the SHA-256 of a certificate in DER format, as 64 hexadecimal digits."""
    return hashlib.sha256(certificate).hexdigest()
