"""Secrets of a job."""

from fedcore.protocol.auth.tokens import make_token
from fedcore_operator.resources.secrets import (
    certificate_names,
    join_secret,
    key_secret,
    tls_secret,
)
from support.operator_objects import make_job


def test_tokens_are_those_of_a_block_for_one_attempt():
    secret = join_secret(make_job(), "key", 1, 2)
    assert (secret["metadata"]["name"], secret["immutable"]) == ("mnist-0f3c5a7e-join-1-2", True)
    assert secret["stringData"] == {
        f"worker-{index}": make_token("key", index, 2) for index in range(32, 64)
    }


def test_only_the_coordinators_secret_has_the_key():
    secret = key_secret(make_job(), "key")
    assert (secret["metadata"]["name"], secret["stringData"]) == (
        "mnist-0f3c5a7e-key",
        {"token.key": "key"},
    )


def test_tls_secret():
    secret = tls_secret(make_job(), 3, b"key")
    assert (secret["metadata"]["name"], secret["type"], secret["immutable"]) == (
        "mnist-0f3c5a7e-tls-3",
        "Opaque",
        True,
    )
    assert secret["stringData"] == {"tls.key": "key"}


def test_certificate_names():
    assert certificate_names(make_job()) == (
        "mnist",
        "mnist.ns",
        "mnist.ns.svc",
        "coordinator.mnist.ns.svc",
        "localhost",
    )
