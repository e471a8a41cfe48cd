"""Names stay within Kubernetes' limits."""

from fedcore_operator.api import names
from support.operator_objects import make_job


def test_longest_names():
    job = make_job(name="x" * 45)
    assert names.pod_name(job, None, 99999) == f"{'x' * 45}-coordinator-99999"
    assert len(names.pod_name(job, None, 99999)) == 63
    assert names.pod_name(job, 999, 99999) == f"{'x' * 45}-worker-999-99999"
    assert len(names.secret_name(job, 999, 99999)) <= 253
