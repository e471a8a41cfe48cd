from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedcore._util.process.options import InvalidOptionsError
from fedcore.cli.process_command import worker_app
from fedcore.client.options import WorkerOptions

LEAST = {
    "FEDCORE_COORDINATOR": "http://localhost:8470/",
    "FEDCORE_ENTRYPOINT": "package.module:task",
}


def test_flags_override_the_environment_and_that_the_defaults():
    environment = {
        **LEAST,
        "FEDCORE_INDEX": "3",
        "FEDCORE_ATTEMPT": "2",
        "FEDCORE_DATA": "/data",
        "FEDCORE_SLOW": "",
    }
    options = WorkerOptions.read(environment, {"index": 4, "attempt": None})
    assert (options.index, options.attempt, options.slow, options.data_dir) == (
        4,
        2,
        1.0,
        Path("/data"),
    )
    assert (options.coordinator, options.display_name) == ("http://localhost:8470", "worker-4")


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        pytest.param(
            {"FEDCORE_COORDINATOR": ""},
            "--coordinator (or FEDCORE_COORDINATOR) is required",
            id="missing",
        ),
        pytest.param(
            {"FEDCORE_COORDINATOR": "host:8470"},
            'invalid address "host:8470"; use http://HOST:PORT',
            id="not a URL",
        ),
        pytest.param({"FEDCORE_INDEX": "x"}, "--index (or FEDCORE_INDEX)", id="not a number"),
        pytest.param({"FEDCORE_SLOW": "0.5"}, "greater than or equal to 1", id="out of range"),
        pytest.param(
            {"FEDCORE_ENTRYPOINT": "task"},
            "--entrypoint (or FEDCORE_ENTRYPOINT)",
            id="no attribute",
        ),
    ],
)
def test_error_names_the_option(variables, message):
    with pytest.raises(InvalidOptionsError) as caught:
        WorkerOptions.read({**LEAST, **variables})
    assert message in str(caught.value)


@pytest.mark.parametrize(
    "address",
    [
        "http://10.0.0.7:8470",
        "http://mnist.ns.svc:8470",
        "http://[fd00::1]:8470",
        "http://127.0.0.1.example.org:8470",
    ],
)
def test_without_tls_another_machine_is_reached_only_on_request(address):
    with pytest.raises(InvalidOptionsError, match=r"use https://.*or --insecure"):
        WorkerOptions.read({**LEAST, "FEDCORE_COORDINATOR": address})
    assert (
        WorkerOptions.read(
            {**LEAST, "FEDCORE_COORDINATOR": address, "FEDCORE_INSECURE": "1"}
        ).coordinator
        == address
    )
    assert WorkerOptions.read({**LEAST, "FEDCORE_COORDINATOR": address.replace("http:", "https:")})


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "127.1.2.3", "[::1]"])
def test_this_machine_needs_no_tls(host):
    assert WorkerOptions.read({**LEAST, "FEDCORE_COORDINATOR": f"http://{host}:8470"})


def test_error_lists_all_problems():
    with pytest.raises(InvalidOptionsError) as caught:
        WorkerOptions.read({"FEDCORE_INDEX": "-1"})
    assert len(str(caught.value).splitlines()) == 3


@pytest.mark.parametrize("field", sorted(WorkerOptions.FROM_POLICY))
def test_only_a_policy_sets_a_safeguard(field):
    done = CliRunner().invoke(worker_app(), [f"{WorkerOptions.flag(field)}=3"])
    assert "no such option" in done.output.lower()
    variable = WorkerOptions.variable(field)
    with pytest.raises(ValueError, match=f"{variable} is not an option.*--policy"):
        WorkerOptions.read(LEAST | {variable: "3"})
