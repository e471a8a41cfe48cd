"""The live page of a coordinator process: who gets it, and what stays open for Prometheus and the
operator.
"""

import http.client

import pytest

from support.coordinator import JOB, start_coordinator, stop_coordinator, until

pytestmark = pytest.mark.slow


@pytest.fixture
def ask(tmp_path):
    """Ask a coordinator whose metrics port is open to other machines."""
    coordinator = start_coordinator(tmp_path, JOB, "--metrics-host", "0.0.0.0")

    def ask(path, source="127.0.0.1", **headers):
        connection = http.client.HTTPConnection(
            "127.0.0.1", coordinator.metrics_port, timeout=20, source_address=(source, 0)
        )
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        body = answer.readline()
        connection.close()
        return answer, body

    ask.log = coordinator.log
    yield ask
    stop_coordinator(coordinator)


@pytest.mark.linux
def test_others_need_the_token_that_is_logged(ask):
    other = "127.0.0.2"  # an address that is not where people and port-forward come from
    assert [ask(path)[0].status for path in ("/", "/news")] == [200, 200]
    assert [ask(path, other)[0].status for path in ("/", "/news")] == [401, 401]
    assert [
        ask(path, other)[0].status for path in ("/metrics", "/progress", "/healthz", "/readyz")
    ] == [200] * 4
    until(lambda: any(" live_page " in line for line in ask.log))
    address = (
        next(line for line in ask.log if " live_page " in line).partition('"')[2].rstrip('"\n')
    )
    path = address.partition("//")[2].partition("/")[2]
    answer, _ = ask(f"/{path}", other)
    assert (answer.status, answer.headers["Location"]) == (303, "./")
    answer, body = ask("/news", other, Cookie=answer.headers["Set-Cookie"].partition(";")[0])
    assert (answer.status, b'"phase":"Starting"' in body) == (200, True)
