from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
)

from fedcore.protocol.auth.certificates import (
    BACKDATED,
    CertificateError,
    Pair,
    authority,
    check_certificate,
    check_pair,
    is_renewal_due,
    issue,
    only_certificates,
)

NOW = datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture(scope="module")
def signer():
    return authority("a job", now=NOW, valid=30 * DAY)


def server(signer, *, now=NOW, valid=DAY, dns_names=("localhost",), ip_addresses=("127.0.0.1",)):
    return issue(
        signer, "coordinator", dns_names=dns_names, ip_addresses=ip_addresses, now=now, valid=valid
    )


def handshake(trusted, pair, name, tmp_path):
    """Shake hands in memory, as a client that checks strictly, and return the client's error."""
    (tmp_path / "c").write_bytes(pair.certificate)
    (tmp_path / "k").write_bytes(pair.key)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(tmp_path / "c", tmp_path / "k")
    asking = ssl.create_default_context(cadata=trusted.decode())
    asking.verify_flags |= ssl.VERIFY_X509_STRICT  # what Python 3.13 does by itself
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(to_client, to_server, server_hostname=name)
    other = serving.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, other, client, other):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLCertVerificationError as error:
            return error.verify_message
    return None


@pytest.mark.parametrize("name", ["localhost", "127.0.0.1", "a.b.svc", "::1"])
def test_a_strict_client_trusts_what_the_authority_issued(tmp_path, name):
    now = datetime.now(UTC)
    signer = authority("x" * 100, now=now, valid=DAY)
    pair = server(
        signer, now=now, dns_names=["localhost", "a.b.svc"], ip_addresses=["127.0.0.1", "::1"]
    )
    assert handshake(signer.certificate, pair, name, tmp_path) is None


@pytest.mark.parametrize(
    ("name", "said"),
    [
        pytest.param("elsewhere", "Hostname mismatch", id="name"),
        pytest.param("127.0.0.2", "IP address", id="address"),
    ],
)
def test_a_client_elsewhere_is_not_fooled(tmp_path, name, said):
    now = datetime.now(UTC)
    signer = authority("a", now=now, valid=DAY)
    assert said in handshake(signer.certificate, server(signer, now=now), name, tmp_path)


def test_another_authority_of_the_same_name_is_not_trusted(tmp_path):
    now = datetime.now(UTC)
    mine, other = (authority("a", now=now, valid=DAY) for _ in range(2))
    assert handshake(other.certificate, server(mine, now=now), "localhost", tmp_path) is not None


def test_a_server_can_vouch_for_nobody(tmp_path):
    now = datetime.now(UTC)
    signer = authority("a", now=now, valid=DAY)
    first = server(signer, now=now)
    second = server(first, now=now)
    chain = Pair(second.certificate + first.certificate, second.key)
    assert handshake(signer.certificate, chain, "localhost", tmp_path) is not None


def test_it_is_valid_a_little_before_now_and_never_longer_than_its_authority(signer):
    certificate = x509.load_pem_x509_certificate(server(signer, valid=365 * DAY).certificate)
    assert certificate.not_valid_before_utc == NOW - BACKDATED
    assert certificate.not_valid_after_utc == NOW + 30 * DAY


def test_a_certificate_is_checked_against_the_time(signer):
    pair = server(signer)
    check_pair(pair)
    assert check_certificate(pair.certificate, NOW) == NOW + DAY
    assert check_certificate(pair.certificate, NOW - DAY) == NOW + DAY  # not valid yet: it will be
    with pytest.raises(CertificateError, match="expired on 2031-05-07 07:08 UTC"):
        check_certificate(pair.certificate, NOW + DAY)


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"nonsense",
        b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        b"\xff\xfe",
    ],
)
def test_rejects_an_invalid_certificate(content):
    with pytest.raises(CertificateError, match="has no certificate"):
        check_certificate(content, NOW)


def encrypted():
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")
    )


@pytest.mark.parametrize(
    ("key", "said"),
    [
        pytest.param(lambda _: b"", "no private key", id="empty"),
        pytest.param(lambda pair: pair.certificate, "no private key", id="a certificate"),
        pytest.param(lambda _: encrypted(), "encrypted", id="encrypted"),
        pytest.param(
            lambda _: authority("b", now=NOW, valid=DAY).key, "does not belong", id="of another"
        ),
    ],
)
def test_rejects_an_invalid_or_mismatched_key(signer, key, said):
    pair = server(signer)
    with pytest.raises(CertificateError, match=said):
        check_pair(Pair(pair.certificate, key(pair)))


def test_a_seed_gives_the_same_key_again(signer):
    first, second, other = (
        issue(signer, "c", dns_names=["a"], ip_addresses=(), now=NOW, valid=DAY, seed=seed)
        for seed in (b"1" * 64, b"1" * 64, b"2" * 64)
    )
    assert first.key == second.key != other.key
    assert first.certificate != second.certificate
    check_pair(Pair(second.certificate, first.key))


def test_when_a_certificate_has_to_be_renewed(signer):
    other = authority("a job", now=NOW, valid=90 * DAY)
    own = server(signer, valid=10 * DAY).certificate
    trusted = other.certificate + signer.certificate
    assert [is_renewal_due(own, trusted, NOW + days * DAY) for days in (0, 4, 6, 11)] == [
        False,
        False,
        True,
        True,
    ]
    assert is_renewal_due(own, other.certificate, NOW)
    assert is_renewal_due(b"changed by somebody", trusted, NOW)
    # As long as its authority: the next one could not last longer.
    last = server(signer, valid=99 * DAY).certificate
    assert not is_renewal_due(last, signer.certificate, NOW + 29 * DAY)
    assert is_renewal_due(last, trusted, NOW + 29 * DAY)


def test_only_the_certificates_of_a_file_are_given_away(signer):
    mixed = signer.key + signer.certificate + b"a comment\n" + signer.certificate
    assert only_certificates(mixed) == signer.certificate * 2
    with pytest.raises(CertificateError):
        only_certificates(signer.key)
