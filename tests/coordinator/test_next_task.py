"""The answer to an upload has the next task, if there is one."""

import json

from safetensors.numpy import save

from support.coordinator import JOB, Worker, model, start_coordinator, stop_coordinator


def test_a_worker_whose_next_round_is_open_need_not_ask_for_it(tmp_path):
    coordinator = start_coordinator(tmp_path, JOB.replace("percent: 100", "percent: 50, graceSeconds: 0, lateRounds: 1"))
    try:
        fast, slow = (Worker(coordinator, index).register() for index in range(2))
        assert fast.task()["kind"] == "init"
        fast.deliver(0, "", save(model()))
        base = slow.task()["base"]["id"]
        fast.deliver(1, base, save(model(1.0)))
        expected = fast.task()["base"]
        headers = {"Fedcore-Report": json.dumps({"base": base, "samples": 100}), "Fedcore-Next": "1"}
        task = slow.put(1, base, save(model(1.0)), headers=headers.items())[1]["task"]
        assert (task["kind"], task["round"], task["base"]) == ("train", 2, expected)
    finally:
        stop_coordinator(coordinator)
