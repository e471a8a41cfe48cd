"""The operator's certificate authority, and what it issues for jobs."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from fedcore.protocol.auth.certificates import Pair, authority, check_pair
from fedcore_operator.clients.job_credentials import (
    OperatorCredentials,
    open_credentials,
    reload_credentials,
)
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.errors import CredentialsError
from support.operator_objects import NOW, SETTINGS, make_job


class SecretApi:
    """Answers every creation with the same status code."""

    def __init__(self, code):
        self.code, self.created = code, []

    async def create(self, manifest):
        self.created.append(manifest)
        return ApiResponse(self.code, {"message": "forbidden"} if self.code >= 400 else manifest)


@pytest.fixture
def settings(tmp_path):
    return SETTINGS.model_copy(update={"ca_dir": str(tmp_path)})


def test_a_jobs_key_depends_only_on_the_key_and_the_job():
    pair = authority("a", now=NOW, valid=timedelta(days=1))
    first, second = OperatorCredentials(pair, b"1" * 32), OperatorCredentials(pair, b"2" * 32)
    assert first.job_key(make_job()) == first.job_key(make_job()) != second.job_key(make_job())
    assert first.job_key(make_job()) != first.job_key(make_job(uid="other"))


def test_a_certificate_is_valid_for_the_service():
    issued = OperatorCredentials(
        authority("a", now=NOW, valid=timedelta(days=3650)), b""
    ).certificate(make_job(), 1, NOW)
    check_pair(issued)
    certificate = x509.load_pem_x509_certificate(issued.certificate)
    names = certificate.extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    ).value.get_values_for_type(x509.DNSName)
    assert "mnist.ns.svc" in names
    assert certificate.not_valid_after_utc - NOW == timedelta(days=7)


def test_credentials_are_created_once_and_read_later(tmp_path, settings):
    api = SecretApi(201)
    created = asyncio.run(open_credentials(api, settings))
    (secret,) = api.created
    assert secret["metadata"]["name"] == settings.ca_secret
    assert "immutable" not in secret, "the kubelet would not notice another authority"
    for name, text in secret["stringData"].items():
        (tmp_path / name).write_text(text)
    assert asyncio.run(open_credentials(SecretApi(409), settings)) == created


def test_a_missing_permission_is_reported(settings):
    with pytest.raises(
        CredentialsError, match="cannot create Secret fedcore-ca in namespace fedcore: forbidden"
    ):
        asyncio.run(open_credentials(SecretApi(403), settings))


def test_invalid_files_are_reported_with_what_to_do(tmp_path, settings):
    for name in ("ca.crt", "ca.key"):
        (tmp_path / name).write_text("nonsense")
    (tmp_path / "token.key").write_text("00")
    with pytest.raises(CredentialsError, match="delete the Secret"):
        asyncio.run(open_credentials(SecretApi(201), settings))


def test_another_authority_is_taken_from_the_mounted_secret_unless_it_is_broken(
    tmp_path, settings, capsys
):
    old, new = (authority("a", now=datetime.now(UTC), valid=timedelta(days=1)) for _ in range(2))
    known = OperatorCredentials(old, b"k" * 32)
    assert reload_credentials(settings, known) is known, "nothing is mounted yet"
    files = {
        "ca.crt": new.certificate + old.certificate,
        "ca.key": new.key,
        "token.key": known.token_key.hex().encode(),
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    changed = reload_credentials(settings, known)
    assert changed == OperatorCredentials(Pair(files["ca.crt"], new.key), known.token_key)
    (tmp_path / "ca.key").write_bytes(old.key)
    assert reload_credentials(settings, changed) is changed
    assert "does not belong to the certificate" in capsys.readouterr().err
