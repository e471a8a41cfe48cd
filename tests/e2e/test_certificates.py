"""Another certificate authority for a running job, with the kubelets' own updates of Secrets and
annotations.
"""

import base64
import json
from datetime import UTC, datetime, timedelta

import pytest

from fedcore.protocol.auth.certificates import authority
from fedcore_operator.api.names import CERTIFICATES_ANNOTATION
from support.waiting import eventually
from tests.e2e.jobs import apply_slow_job

pytestmark = pytest.mark.e2e


@pytest.mark.long
def test_a_running_job_follows_a_change_of_authority(operator, cluster, namespace):
    job = apply_slow_job(cluster, namespace, "trust", {"workers": {"replicas": 2}, "rounds": 3000})
    job.wait_quorum()
    secret = ("secret", "fedcore-ca", f"--namespace={operator.namespace}")
    old = base64.b64decode(cluster.get(*secret)["data"]["ca.crt"]).decode()
    new = authority("fedcore", now=datetime.now(UTC), valid=timedelta(days=3650))

    def certificates(pod):
        return job.get("pod", f"trust-{pod}")["metadata"]["annotations"][CERTIFICATES_ANNOTATION]

    def trust(authorities):
        files = {"ca.crt": authorities, "ca.key": new.key.decode()}
        cluster.kubectl("patch", *secret, f"--patch={json.dumps({'stringData': files})}")
        eventually(
            lambda: certificates("worker-0-1") == authorities,
            "the authorities in a worker's pod",
        )

    def is_ready(name):
        pod = next(
            (pod for pod in job.pods() if pod["metadata"]["name"] == f"trust-{name}"),
            {"status": {}},
        )
        return any(
            one["type"] == "Ready" and one["status"] == "True"
            for one in pod["status"].get("conditions", ())
        )

    issued = certificates("coordinator-1")
    trust(new.certificate.decode() + old)
    assert certificates("coordinator-1") == issued
    trust(new.certificate.decode())
    eventually(
        lambda: certificates("coordinator-1") != issued, "a certificate of the new authority"
    )
    job.delete_pod("worker-1-1")
    eventually(lambda: is_ready("worker-1-2"), "a worker that trusts only the new authority")
    status = job.wait("the job to be running again", lambda status: status.phase == "Running")
    assert (status.restarts, status.coordinator.attempt) == (0, 1), operator.log()
