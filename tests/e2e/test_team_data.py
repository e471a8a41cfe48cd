"""A job reads a team's claim through the team's group, and leaves its files as they are."""

import pytest

from tests.e2e.jobs import apply_job
from tests.e2e.pods import Pod, ended
from tests.e2e.test_mnist import CLAIM

pytestmark = pytest.mark.e2e

TEAM = {"runAsUser": 1000, "runAsGroup": 2000, "fsGroup": 2000}


def test_a_read_only_mount_keeps_owners_and_modes(
    operator, local_cluster, namespace, coordinator_image
):
    def run_as_team(name, script, *, read_only):
        pod = Pod(name, coordinator_image, ["sh", "-c", script], claim="team").manifest()
        pod["spec"]["securityContext"] |= TEAM
        pod["spec"]["volumes"][-1]["persistentVolumeClaim"]["readOnly"] = read_only
        local_cluster.apply(pod, namespace=namespace)
        log = ended(local_cluster, namespace, name).log
        # The kubelet leaves a local volume alone while another pod has it mounted.
        local_cluster.kubectl("delete", f"pod/{name}", f"--namespace={namespace}")
        return log.strip()

    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "team"}, "spec": CLAIM}
    local_cluster.apply({"apiVersion": "v1", **claim}, namespace=namespace)
    run_as_team("write", "echo 1 >/claim/rows && chmod 640 /claim/rows", read_only=False)

    # The worker starts only if it can read the file. It then trains on the digits of the package.
    script = "cat /data/rows && exec env -u FEDCORE_DATA fedcore worker"
    pod = {
        "securityContext": {"supplementalGroups": [2000]},
        "containers": [{"name": "worker", "command": ["sh", "-c", script]}],
    }
    data = [{"indexes": "0", "claimName": "team", "mountPath": "/data"}]
    workers = {"replicas": 1, "data": data, "template": {"spec": pod}}
    job = apply_job(local_cluster, namespace, "reader", {"rounds": 1, "workers": workers})
    assert job.wait_end() == "Completed", operator.log()

    assert run_as_team("look", "stat -c '%u:%g %a' /claim/rows", read_only=True) == "1000:2000 640"
