"""Create and check certificates, without I/O or clock.

`fedcore run` creates a certificate authority and a certificate for each run, and the operator for
each coordinator. Keys are EC P-256, which all TLS libraries support and which take under a
millisecond to generate.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, timedelta
from ipaddress import ip_address
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from cryptography.hazmat.primitives.asymmetric.types import (
        CertificatePublicKeyTypes,
        PublicKeyTypes,
    )

BACKDATED = timedelta(minutes=5)
"""Certificates are backdated by 5 minutes to tolerate clock skew."""
_NAME_CHARS = 64
"""Maximum length of a common name in X.509."""
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""Order of the curve (SEC 2, section 2.4.2). Private keys must be smaller."""


class CertificateError(ValueError):
    """A certificate or key cannot be used. The message names the problem, but not the file."""


@dataclass(frozen=True, slots=True)
class Pair:
    """A certificate and its private key in PEM format.

    Intermediate certificates may follow the certificate.
    """

    certificate: bytes
    key: bytes


def authority(name: str, *, now: datetime, valid: timedelta) -> Pair:
    """Create a certificate authority for servers' certificates.

    Parameters
    ----------
    name : str
        Human-readable common name.
    now : datetime
        Current time, with a time zone.
    valid : timedelta
        Validity period.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _name(name)
    builder = (
        _builder(subject, subject, key.public_key(), now, valid)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
    )
    return _pair(builder.sign(key, hashes.SHA256()), key)


def issue(
    signer: Pair,
    name: str,
    *,
    dns_names: Sequence[str],
    ip_addresses: Sequence[str],
    now: datetime,
    valid: timedelta,
    seed: bytes | None = None,
) -> Pair:
    """Create a certificate for a server.

    Parameters
    ----------
    signer : Pair
        The certificate authority.
    name : str
        Human-readable common name.
    dns_names, ip_addresses : sequence of str
        Names and addresses of the server; at least one.
    now, valid
        As for `authority`. The certificate never outlives its authority.
    seed : bytes, optional
        64 secret random bytes from which the key is derived, so that a renewed certificate can keep
        its key.
    """
    issuer = x509.load_pem_x509_certificate(signer.certificate)
    issuer_key = load_pem_private_key(signer.key, None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey), "the authority was created here"
    if seed is None:
        key = ec.generate_private_key(ec.SECP256R1())
    else:
        # A private key is a number from 1 to the order of the curve minus 1.
        private_value = int.from_bytes(seed) % (_P256_ORDER - 1) + 1
        key = ec.derive_private_key(private_value, ec.SECP256R1())

    server_names: list[x509.GeneralName] = [x509.DNSName(dns_name) for dns_name in dns_names]
    server_names += [x509.IPAddress(ip_address(address)) for address in ip_addresses]
    lifetime = min(valid, issuer.not_valid_after_utc - now)
    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key())
    builder = (
        _builder(_name(name), issuer.subject, key.public_key(), now, lifetime)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(server_names), critical=False)
        .add_extension(issuer_key_id, critical=False)
    )
    return _pair(builder.sign(issuer_key, hashes.SHA256()), key)


def only_certificates(pem: bytes) -> bytes:
    """Return only the certificates of a PEM file, dropping anything else, such as a key.

    Raises
    ------
    CertificateError
        There is none.
    """
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in _load_all(pem))


def is_renewal_due(certificate: bytes, authorities: bytes, now: datetime) -> bool:
    """Return whether a server needs a new certificate from the first of these authorities (PEM).

    Renewal is due if none of them issued the certificate, or if half of its lifetime has passed and
    a new one would expire later.
    """
    issuers = _load_all(authorities)
    try:
        current = _load(certificate)
    except CertificateError:
        return True
    if not any(_has_issued(issuer, current) for issuer in issuers):
        return True

    expiry = current.not_valid_after_utc
    lifetime = expiry - current.not_valid_before_utc
    is_half_over = now > expiry - lifetime / 2
    # A new certificate comes from the first authority and cannot outlive it, so renewing helps only
    # if that authority expires later than the current certificate.
    can_be_extended = expiry < issuers[0].not_valid_after_utc
    return is_half_over and can_be_extended


def check_certificate(certificate: bytes, now: datetime) -> datetime:
    """Return the expiry time of the first certificate in a PEM file.

    A certificate that is not valid yet is accepted.

    Raises
    ------
    CertificateError
        It cannot be read, or has expired.
    """
    expiry = _load(certificate).not_valid_after_utc
    if expiry <= now:
        raise CertificateError(f"expired on {expiry:%Y-%m-%d %H:%M} UTC")
    return expiry


def check_pair(pair: Pair) -> None:
    """Check that the key is valid, not encrypted, and belongs to the certificate.

    Raises
    ------
    CertificateError
        The key cannot be used.
    """
    try:
        key = load_pem_private_key(pair.key, None)
    except TypeError:
        raise CertificateError("is encrypted; a key without a passphrase is needed") from None
    except (ValueError, UnsupportedAlgorithm):
        raise CertificateError("has no private key in PEM format") from None
    if _public_bytes(key.public_key()) != _public_bytes(_load(pair.certificate).public_key()):
        raise CertificateError("does not belong to the certificate")


def _load(certificate: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(certificate)
    except (ValueError, UnsupportedAlgorithm):
        raise CertificateError("has no certificate in PEM format") from None


def _load_all(certificates: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(certificates)
    except (ValueError, UnsupportedAlgorithm):
        raise CertificateError("has no certificate in PEM format") from None


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature):  # different name, key type or key
        return False
    return True


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    now: datetime,
    valid: timedelta,
) -> x509.CertificateBuilder:
    """Return a certificate builder with the fields that authorities and servers have in common."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now.astimezone(UTC) - BACKDATED)
        .not_valid_after(now.astimezone(UTC) + valid)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_NAME_CHARS])])


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Pair:
    return Pair(
        certificate.public_bytes(Encoding.PEM),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


def _public_bytes(key: PublicKeyTypes | CertificatePublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
