"""The checks of ``helm test`` inside its pod. tests/e2e/test_profiles.py runs them with
a bucket.
"""

import json
import socket

from fedcore.coordinator import preflight


def run(tmp_path, monkeypatch, name, port, volume):
    monkeypatch.setattr(preflight, "_SERVICE", name)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(port))
    preflight.main(
        [f"--output={tmp_path / 'result'}", "--network-policy", f"--volume={volume}", "--seconds=0"]
    )
    return json.loads((tmp_path / "result").read_text())


def test_all_checks_pass(tmp_path, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert run(tmp_path, monkeypatch, "localhost", closed.getsockname()[1], tmp_path) == {
            "policy": "",
            "dns": "",
            "volume": "",
        }


def test_each_problem_is_reported(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as api_server:
        problems = run(
            tmp_path, monkeypatch, "no such name", api_server.getsockname()[1], tmp_path / "missing"
        )
    assert problems["policy"] == "the pod can reach the API server"
    assert problems["dns"].startswith("cannot resolve no such name: ")
    assert problems["volume"] == "cannot write to it: No such file or directory"
