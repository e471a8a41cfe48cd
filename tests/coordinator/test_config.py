"""A coordinator's options: where they come from, and what is said of wrong ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedcore._util.process.options import InvalidOptionsError
from fedcore.coordinator.config import CoordinatorOptions

NEEDED = {
    "FEDCORE_JOB_FILE": "/etc/fedcore/job/job.json",
    "FEDCORE_RUN_DIR": "/var/lib/fedcore/mnist",
}
SECURED = {
    "FEDCORE_TOKEN_KEY_FILE": "/k",
    "FEDCORE_TLS_CERT_FILE": "/c",
    "FEDCORE_TLS_KEY_FILE": "/t",
}


def test_defaults_are_those_of_a_pod():
    options = CoordinatorOptions.read({**NEEDED, **SECURED})
    assert options.job == Path("/etc/fedcore/job/job.json")
    assert (options.host, options.port, options.attempt) == ("::", 8470, 1)
    assert (options.metrics_host, options.metrics_port) == ("127.0.0.1", 9464)


@pytest.mark.parametrize("missing", SECURED)
@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.7", "hub.example.org"])
def test_other_machines_are_served_with_tokens_and_tls_or_on_request(missing, host):
    environment = {**NEEDED, **SECURED, "FEDCORE_HOST": host}
    assert CoordinatorOptions.read(environment)
    for name in [missing] if "TLS" not in missing else [name for name in SECURED if "TLS" in name]:
        del environment[name]
    with pytest.raises(InvalidOptionsError, match=r"other machines can reach.*--insecure"):
        CoordinatorOptions.read(environment)
    assert CoordinatorOptions.read({**environment, "FEDCORE_INSECURE": "1"})
    for loopback in ("127.0.0.1", "localhost", "::1"):
        assert CoordinatorOptions.read({**environment, "FEDCORE_HOST": loopback})


def test_flags_win_over_the_environment():
    options = CoordinatorOptions.read(
        {**NEEDED, **SECURED, "FEDCORE_PORT": "1", "FEDCORE_JOB": "mnist"},
        {"port": 2, "host": None},
    )
    assert options.port == 2
    assert options.job == Path(NEEDED["FEDCORE_JOB_FILE"])


def test_all_problems_are_named_at_once():
    with pytest.raises(InvalidOptionsError) as caught:
        CoordinatorOptions.read(
            {"FEDCORE_RUN_DIR": "/r", "FEDCORE_PORT": "70000", "FEDCORE_ATTEMPT": "0"}
        )
    assert [line.split(":")[0].split(" is")[0] for line in str(caught.value).splitlines()] == [
        "--job (or FEDCORE_JOB_FILE)",
        "--port (or FEDCORE_PORT)",
        "--attempt (or FEDCORE_ATTEMPT)",
    ]


def test_a_certificate_needs_its_key():
    with pytest.raises(
        InvalidOptionsError, match="--tls-cert and --tls-key must be given together"
    ):
        CoordinatorOptions.read({**NEEDED, "FEDCORE_TLS_CERT_FILE": "/c"})
