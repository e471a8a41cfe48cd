"""Which pods' logs are meant, and how they are read from an API server whose streams break."""

from __future__ import annotations

import json
import re
import socketserver
import threading
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest

from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import LogSelection
from fedcore.jobs.kubernetes import logs as logs_module
from fedcore.jobs.kubernetes.api_client import ProxyHttp
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.jobs.kubernetes.kubectl import Target
from fedcore.jobs.kubernetes.logs import read_logs, select_pods
from fedcore.jobs.kubernetes.watcher import JobSource
from support.fedjob_objects import ended, job, last_exit, pod, running, snapshot, up, waiting
from support.messenger import Transcript

JOB = "/apis/fedcore.dev/v1alpha1/namespaces/ns/federatedjobs/mnist"
PODS = "/api/v1/namespaces/ns/pods"
EVENTS = "/api/v1/namespaces/ns/events"
SECOND_ATTEMPT = [{"index": 1, "attempt": 2, "restarts": 1, "lastExit": last_exit("Error", 1)}]


class Handler(BaseHTTPRequestHandler):
    """Answers a path with what the test put there: a status and a body, or a function of
    the query.
    """

    def do_GET(self):
        url = urlsplit(self.path)
        answer = self.server.answers.get(url.path, (404, "404 page not found\n"))
        query = {key: values[0] for key, values in parse_qs(url.query).items()}
        self.server.asked.append((url.path, query))
        code, body = answer(query) if callable(answer) else answer
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(code)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def address_string(self):
        return "socket"

    def log_message(self, *_):
        pass


class Server(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True


@pytest.fixture
def api(tmp_path):
    with Server(str(tmp_path / "api"), Handler) as server:
        server.answers, server.asked = (
            {PODS: (200, {"items": []}), EVENTS: (200, {"items": []})},
            [],
        )
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        http = ProxyHttp(lambda: tmp_path / "api", "here")
        kubectl = SimpleNamespace(http=http, namespace="ns", target=Target())
        server.notes = Transcript()
        server.source = JobSource(kubectl, "mnist", server.notes, "kubectl fedjob")
        yield server
        server.shutdown()
        thread.join()


def refused(code, message, kind=""):
    return code, {"kind": "Status", "message": message, "details": {"kind": kind}}


@pytest.mark.parametrize(
    ("answer", "code", "words"),
    [
        (
            (404, "404 page not found\n"),
            4,
            (
                "FedCore is not installed on the cluster of context here; install it with `helm "
                "install"
            ),
        ),
        (
            refused(404, "not found", "federatedjobs"),
            2,
            'job "mnist" not found in namespace ns of context here; it has no jobs',
        ),
        (
            refused(403, "federatedjobs is forbidden", "federatedjobs"),
            4,
            "access denied: federatedjobs is forbidden",
        ),
        (refused(401, "Unauthorized"), 4, "rejected your login: Unauthorized; log in again"),
        (
            (500, "getting credentials: exec: executable aws not found\n\nmore"),
            4,
            "cannot be reached: getting credentials: exec: executable aws",
        ),
        (refused(503, "etcd is away", "x"), 4, "returned 503: etcd is away"),
        ((200, "{"), 4, "cannot be reached"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_explains_why_a_job_cannot_be_read(api, answer, code, words):
    api.answers[JOB] = answer
    if "not installed" not in words:
        api.answers[JOB.removesuffix("/mnist")] = (200, {"items": []})
    with pytest.raises(JobError, match=re.escape(words)) as raised:
        api.source.read()
    assert raised.value.exit_code == code


def test_a_proxy_that_is_gone_is_an_error_in_words(tmp_path):
    with pytest.raises(ApiError, match=r"cannot be reached: .*No such file"):
        ProxyHttp(lambda: tmp_path / "nothing", "here").get("/")


PLACES = [up(), ended(1, 1), up(1, 2), up(2), waiting(3, reason="ErrImagePull")]


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({}, ["coordinator-1", "worker-1-1", "worker-1-2", "worker-2-1", "worker-3-1"]),
        ({"role": "coordinator"}, ["coordinator-1"]),
        ({"role": "worker", "indexes": (1,)}, ["worker-1-1", "worker-1-2"]),
        ({"previous": True}, ["worker-1-1"]),
        ({"indexes": (7,)}, []),
    ],
    ids=str,
)
def test_which_pods_are_meant(options, names):
    found = select_pods(
        snapshot(running(workerIndexes=SECOND_ATTEMPT), PLACES), LogSelection(**options)
    )
    assert [pod.name for pod in found] == [f"mnist-{name}" for name in names]


def test_previous_of_a_scaled_down_worker_is_its_newest():
    found = select_pods(
        snapshot(running(spec={"workers": {"replicas": 1}}), [up(), ended(2, 1)]),
        LogSelection(previous=True),
    )
    assert [pod.name for pod in found] == ["mnist-worker-2-1"]


def logs(api, **selection):
    return list(read_logs(api.source, LogSelection(**selection)))


def log_of(*lines):
    return 200, "".join(
        f"2026-11-25T12:00:{number:02d}.000000000Z {text}\n" for number, text in lines
    )


def test_logs_are_read_pod_by_pod(api):
    api.answers[JOB] = (200, running())
    api.answers[PODS] = (
        200,
        {"items": [up(), up(0), waiting(1, reason="ErrImagePull", message="no such image")]},
    )
    api.answers[f"{PODS}/mnist-coordinator-1/log"] = log_of(
        (1, "round_opened\tround=1"), (2, "\x1b]0;title\x07\r")
    )
    api.answers[f"{PODS}/mnist-worker-0-1/log"] = refused(404, 'pods "mnist-worker-0-1" not found')
    assert logs(api, tail=5) == [
        "[mnist-coordinator-1] round_opened    round=1",
        "[mnist-coordinator-1] \\x1b]0;title\\x07",
    ]
    assert api.notes == [
        'mnist-worker-0-1: the API server returned 404: pods "mnist-worker-0-1" not found',
        "mnist-worker-1-1 has no log yet; `kubectl fedjob why mnist -n ns` says what it waits for",
    ]
    assert (
        f"{PODS}/mnist-coordinator-1/log",
        {"container": "coordinator", "timestamps": "true", "tailLines": "5"},
    ) in api.asked


RUNNING, EXITED = {"running": {}}, {"terminated": {"exitCode": 1}}


def with_strategy(raw, **status):
    raw["spec"]["initContainers"] = [{"name": "strategy", "restartPolicy": "Always"}]
    raw["status"]["initContainerStatuses"] = [{"name": "strategy", **status}]
    return raw


@pytest.mark.parametrize("follow", [False, True])
@pytest.mark.parametrize(
    ("status", "logs_of_strategy"),
    [
        pytest.param({"state": EXITED}, ["now"], id="ended"),
        pytest.param({"state": RUNNING, "lastState": EXITED}, ["before", "now"], id="restarted"),
        pytest.param(
            {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": EXITED},
            ["now"],
            id="waits for its restart",
        ),
        pytest.param({"state": {"waiting": {"reason": "PodInitializing"}}}, [], id="never started"),
    ],
)
def test_all_containers_are_shown(api, status, logs_of_strategy, follow):
    coordinator, path = with_strategy(ended(), **status), f"{PODS}/mnist-coordinator-1"
    api.answers |= {
        JOB: (200, job(("Failed", "True", "StrategyFailed", ""))),
        PODS: (200, {"items": [coordinator]}),
    }
    api.answers |= {
        path: (200, coordinator),
        f"{path}/log": lambda query: log_of((1, "before" if "previous" in query else "now")),
    }
    lines = logs(api, follow=follow)
    lines.remove("[mnist-coordinator-1] now")
    assert lines == [f"[mnist-coordinator-1/strategy] {text}" for text in logs_of_strategy]
    assert {query["container"] for _, query in api.asked if query.get("container")} == {
        "coordinator",
        *(["strategy"] if lines else []),
    }


def test_previous_shows_a_pod_that_failed_in_an_init_container(api):
    failed = pod(1, phase="Failed", initContainerStatuses=[{"name": "fetch", "state": EXITED}])
    api.answers |= {
        JOB: (200, running(workerIndexes=SECOND_ATTEMPT)),
        PODS: (200, {"items": [failed]}),
    }
    api.answers[f"{PODS}/mnist-worker-1-1/log"] = log_of((1, "no such file"))
    assert logs(api, previous=True) == ["[mnist-worker-1-1/fetch] no such file"]
    assert api.notes == []


def test_following_ends_with_the_job_although_a_container_keeps_running(api, monkeypatch):
    monkeypatch.setattr(logs_module, "_LAST_LINES_SECONDS", 0)
    coordinator, path = ended(code=0), f"{PODS}/mnist-coordinator-1"
    coordinator["status"]["phase"] = "Running"
    coordinator["status"]["containerStatuses"].append({"name": "proxy", "state": RUNNING})
    api.answers |= {
        JOB: (200, job(("Complete", "True", "Completed", ""))),
        PODS: (200, {"items": [coordinator]}),
    }
    api.answers |= {path: (200, coordinator), f"{path}/log": log_of((1, "one"))}
    lines = logs(api, follow=True)
    for thread in threading.enumerate():
        if thread.name == "mnist-coordinator-1/proxy":
            thread.join()
    assert "[mnist-coordinator-1] one" in lines


@pytest.mark.long
def test_a_stream_that_breaks_is_taken_up_where_it_was(api):
    said = [(1, "one"), (2, "two"), (3, "three")]
    pod = f"{PODS}/mnist-coordinator-1"

    def log(query):
        since = query.get("sinceTime", "")
        if not since:
            return log_of(*said[:2])  # and then the balancer has had enough
        api.answers[pod] = (200, ended(code=0))
        return log_of(*said[1:])

    complete = job(("Complete", "True", "Completed", ""))
    api.answers |= {
        JOB: (200, complete),
        PODS: (200, {"items": [up()]}),
        f"{pod}/log": log,
        pod: (200, up()),
    }
    assert logs(api, role="coordinator", follow=True) == [
        f"[mnist-coordinator-1] {text}" for _, text in said
    ]


@pytest.mark.parametrize(
    ("pods", "options", "words"),
    [
        ([], {}, "job mnist has no pods; `kubectl fedjob why mnist -n ns` explains why"),
        (
            [up(), up(1)],
            {"indexes": (9,)},
            "no such pod; its pods are mnist-coordinator-1, mnist-worker-1-1",
        ),
    ],
    ids=["none", "another"],
)
def test_no_log_is_an_error_that_says_what_there_is(api, pods, options, words):
    api.answers |= {JOB: (200, running()), PODS: (200, {"items": pods})}
    with pytest.raises(JobError, match=re.escape(words)) as raised:
        logs(api, **options)
    assert raised.value.exit_code == 2
