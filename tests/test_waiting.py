"""Tests wait with `eventually`, and their time limits catch only hangs."""

import ast
import re
from pathlib import Path

import pytest

from support.limits import HANG_SECONDS
from support.waiting import eventually

TESTS = Path(__file__).parent
EXEMPT = {
    "it implements the waiting": ["support/waiting.py"],
    "the clock is virtual": [
        "engine/",
        "operator/controller/",
        "operator/test_status_invariants.py",
        "reference/",
    ],
    "it runs in a worker, a pod or Flower, without these helpers": [
        "integrations/flower/flower_simulation.py",
        "support/discovery.py",
        "support/held_task.py",
        "support/personal_task.py",
        "worker/toy_task.py",
    ],
    "a probe that gets no answer is repeated": [
        "cluster/controlplane.py:wait",
        "cluster/nodes.py",
        "cluster/registry.py:answers",
        "e2e/process.py:asked",
        "support/proxies.py:_listens",
    ],
    "it sets the pace of a simulated party or a measurement": [
        "e2e/kubelet.py:wait",
        "e2e/scale.py:_until",
        "studies/federation/site/conftest.py:settle",
        "jobs/contract/test_contract.py",
    ],
    "a pause would miss the moment": ["support/runs.py:wait_for_file"],
    "time is the subject of the test": [
        "coordinator/metrics/test_last_scrape.py:test_wait_ends_when_nobody_comes",
        "faults/test_transfers.py:test_who_sends_a_byte_a_second",
        "studies/federation/hub/test_server.py:test_unauthenticated_clients_cannot_lock_a_site_out",
        "operator/runtime/test_work_queue.py:is_blocked",
        "tasks/test_entrypoint.py:test_check_entrypoint_survives",
        "worker/test_proxies.py:test_a_proxy_may_take_longer",
        "worker/test_worker.py:test_signal_ends_an_idle_worker_at_once",
    ],
}
"""Reasons, each with prefixes of the ``file:function`` names that it applies to."""

_TIMEOUT_POSITIONS = {
    "exception": 0,
    "join": 0,
    "result": 0,
    "settimeout": 0,
    "timeout": 0,
    "wait": 0,
    "wait_for": 1,
}
_WORTH_PARSING = re.compile(
    r"sleep\(|monotonic\(|timeout=\d|\bseconds=\d|asyncio\.wait_for"
    rf"|\.({'|'.join(_TIMEOUT_POSITIONS)})\(\d"
)


def is_polling_loop(node):
    return isinstance(node, ast.While) and re.search(r"\b(sleep|monotonic)\(", ast.unparse(node))


def timeouts_of(call):
    """Return the arguments that limit how long a call waits."""
    is_method = isinstance(call.func, ast.Attribute)
    name = call.func.attr if is_method else ast.unparse(call.func)
    keywords = {"timeout"}
    if name.startswith(("eventually", "wait")):
        keywords.add("seconds")
    found = [keyword.value for keyword in call.keywords if keyword.arg in keywords]
    if is_method and name in _TIMEOUT_POSITIONS:
        position = _TIMEOUT_POSITIONS[name]
        found += call.args[position : position + 1]
    return found


def is_short_literal(node):
    is_number = isinstance(node, ast.Constant) and isinstance(node.value, int | float)
    # Zero does not wait, and a limit beyond HANG_SECONDS is for work that takes minutes.
    return is_number and 0 < node.value <= HANG_SECONDS


def improvised_waits(node, function=""):
    """Yield each polling loop and short literal timeout, with its outermost function's name."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    if is_polling_loop(node):
        yield node, function
    if isinstance(node, ast.Call):
        for timeout in filter(is_short_literal, timeouts_of(node)):
            yield timeout, function
    for child in ast.iter_child_nodes(node):
        yield from improvised_waits(child, function)


def test_no_test_has_its_own_polling_loop_or_a_short_timeout():
    exempt = tuple(prefix for prefixes in EXEMPT.values() for prefix in prefixes)
    found = []
    for path in TESTS.rglob("*.py"):
        file = path.relative_to(TESTS).as_posix()
        source = path.read_text()
        if file.startswith(exempt) or not _WORTH_PARSING.search(source):
            continue
        for node, function in improvised_waits(ast.parse(source)):
            place = f"{file}:{function}"
            if not place.startswith(exempt):
                found.append(f"{place}, line {node.lineno}")
    assert not found, "use eventually or HANG_SECONDS in\n" + "\n".join(found)


@pytest.mark.parametrize(
    "source",
    [
        "while not done(): time.sleep(0.1)",
        "while time.monotonic() < deadline: look()",
        "process.wait(20)",
        "urlopen(url, timeout=5)",
        "asyncio.wait_for(task, 10)",
        "eventually(done, seconds=0.5)",
    ],
)
def test_improvised_waits_are_recognized(source):
    assert _WORTH_PARSING.search(source)
    assert list(improvised_waits(ast.parse(source)))


def test_eventually_returns_the_first_true_result():
    results = iter([None, [], "first", "second"])
    assert eventually(lambda: next(results)) == "first"


def test_eventually_names_what_it_waited_for_and_quotes_the_log(tmp_path):
    log = tmp_path / "server.log"
    log.write_text("the port is taken")
    with pytest.raises(AssertionError, match=r"for the server; .*\nthe port is taken"):
        eventually(lambda: False, "the server", seconds=0, log=log)
