"""A cluster whose nodes, pods and Services have only IPv6 addresses, with the chart's default
values.
"""

import pytest

from support.ipv6 import require_ipv6
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.fixtures import own_cluster
from tests.e2e.gateway import STUDY, SYSTEM, Gateway
from tests.e2e.jobs import apply_slow_job
from tests.e2e.test_gateway import Outside

pytestmark = [pytest.mark.studies, pytest.mark.e2e, pytest.mark.long]


def test_a_job_with_a_site_succeeds(tmp_path):
    """This takes every connection: probes, the operator's watches and polls, workers, and a site
    through the gateway and its hub.
    """
    require_ipv6()
    with own_cluster(2, ipv6=True) as cluster:
        outside = Outside(Gateway(cluster), tmp_path)
        tested = cluster.helm(
            "test", "fedcore", f"--namespace={SYSTEM}", "--logs", f"--timeout={HANG_SECONDS}s"
        )
        assert "its network policy is enforced" in tested
        outside.gateway.admit("hospital", tmp_path)
        try:
            workers = {"replicas": 3, "sites": [{"name": "hospital", "indexes": "0"}]}
            spec = {
                "rounds": 4,
                "quorum": {"percent": 100},
                "workers": workers,
                "security": {"secureAggregation": {"mode": "off"}},
            }
            job = apply_slow_job(cluster, STUDY, "six", spec | outside.ship())
            job.wait(
                "a poll with both pods registered",
                lambda status: status.progress is not None and status.progress.registered == 2,
            )
            addresses = [one["ip"] for pod in job.pods() for one in pod["status"]["podIPs"]]
            assert [":" in address for address in addresses] == [True, True, True]
            outside.site("hospital")
            outside.approve(job, "hospital")
            assert job.wait_end() == "Completed"
            assert (job.status().result.rounds, job.status().restarts) == (4, 0)
            eventually(
                lambda: any(tmp_path.glob("hospital/six-*/report.json")), "the site's report"
            )
        finally:
            outside.stop()
