"""Certificates of a running job, from the operator through the pods' volumes to a real coordinator
and a worker's client.
"""

import ssl
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from fedcore.client.transport.errors import TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.protocol.auth.certificates import Pair, authority
from fedcore.protocol.errors import RpcFaultError
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import CERTIFICATES_ANNOTATION
from fedcore_operator.clients.job_credentials import OperatorCredentials
from support.coordinator import start_coordinator, stop_coordinator
from support.kubelet_volume import write_volume
from support.waiting import eventually
from tests.operator.runtime.test_reconciler import CREDENTIALS, MemoryApi, reconcile

NOW = datetime.now(UTC)
OLD, NEW = (authority("fedcore", now=NOW, valid=timedelta(days=3650)) for _ in range(2))
BOTH = Pair(NEW.certificate + OLD.certificate, NEW.key)


@pytest.fixture
def api():
    return MemoryApi({"rounds": 2, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}})


def certificates(api, pod):
    return api.objects["Pod", pod]["metadata"]["annotations"][CERTIFICATES_ANNOTATION]


class Job:
    """The volumes of a job's pods, a coordinator that reads them, and a worker's client."""

    def __init__(self, api, folder):
        self.api, self.folder = api, folder
        self.change_authority(OLD)
        (key,) = (
            stored["stringData"]["tls.key"]
            for stored in api.objects.values()
            if "tls.key" in stored.get("stringData", {})
        )
        write_volume(folder / "key", {"tls.key": key})
        flags = ["--tls-cert", folder / "job/tls.crt", "--tls-key", folder / "key/tls.key"]
        files = SimpleNamespace(
            flags=flags, asking=lambda: ssl.create_default_context(cafile=folder / "ca/ca.crt")
        )
        self.coordinator = start_coordinator(folder, files=files)
        self.client = HttpClient(self.coordinator.url, folder / "ca/ca.crt")

    def change_authority(self, pair):
        reconcile(self.api, credentials=OperatorCredentials(pair, b"k" * 32))
        write_volume(
            self.folder / "job", {"tls.crt": certificates(self.api, "mnist-coordinator-1")}
        )
        write_volume(self.folder / "ca", {"ca.crt": certificates(self.api, "mnist-worker-1-1")})

    def is_trusted(self):
        """Whether the worker trusts the coordinator, on a new connection."""
        self.client.disconnect()
        with pytest.raises(
            (RpcFaultError, TransientError), match=r"is not trusted|unknown_session"
        ) as raised:
            self.client.call("fedcore.status", ("nobody",))
        return raised.type is RpcFaultError


@pytest.mark.long
def test_a_running_job_follows_a_change_of_authority(api, tmp_path):
    job = Job(api, tmp_path)
    try:
        assert job.is_trusted()
        issued = certificates(api, "mnist-coordinator-1")
        job.change_authority(BOTH)
        assert certificates(api, "mnist-coordinator-1") == issued
        assert job.is_trusted()
        job.change_authority(NEW)
        assert certificates(api, "mnist-coordinator-1") != issued
        eventually(job.is_trusted)  # the coordinator looks for new files once a second
        write_volume(tmp_path / "ca", {"ca.crt": OLD.certificate.decode()})
        assert not job.is_trusted()
    finally:
        job.client.close()
        stop_coordinator(job.coordinator)


@pytest.mark.parametrize(
    ("age", "renewed"), [(timedelta(days=3), False), (timedelta(days=4), True)]
)
def test_a_certificate_is_renewed_when_half_of_its_time_has_passed(api, age, renewed):
    reconcile(api)
    old = CREDENTIALS.pod_certificates(parse_job(api.job), None, 1, datetime.now(UTC) - age)
    api.objects["Pod", "mnist-coordinator-1"]["metadata"]["annotations"][
        CERTIFICATES_ANNOTATION
    ] = old
    reconcile(api)
    assert (certificates(api, "mnist-coordinator-1") != old) is renewed


def test_certificates_are_renewed_while_the_spec_is_invalid(api):
    reconcile(api)
    api.job["spec"] |= {"rounds": -1}
    api.job["metadata"]["generation"] += 1
    reconcile(api, credentials=OperatorCredentials(NEW, b"k" * 32))
    assert certificates(api, "mnist-worker-0-1") == NEW.certificate.decode()
