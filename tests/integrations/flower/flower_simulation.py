"""Run a Flower app in Flower's own simulation: ``python flower_simulation.py FOLDER NODES
RUN_CONFIG_JSON``.

It is the control of the tests in tests/integrations/flower. It starts the engine that ``flwr run``
starts, without the SuperLink and with a core for each client. In the current directory, it writes
the model after the first round to ``first_round.npz``, and the accuracy of the last evaluation to
``control.json``.
"""

from __future__ import annotations

import json
import os
import sys
import time
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np


def simulate(folder: Path, nodes: int, overrides: dict[str, Any]) -> None:
    os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    engine: Any = import_module("flwr.simulation.run_simulation")
    run = engine.Run.create_empty(run_id=1)
    run.primary_task_id, run.federation_id, run.override_config = (
        1,
        engine.NOOP_FEDERATION_ID,
        overrides,
    )
    engine.TaskIdentity.task_id, engine.TaskIdentity.run_id, engine.TaskIdentity.node_id = (
        1,
        1,
        engine.SUPERLINK_NODE_ID,
    )
    settings = import_module("flwr.common.config")
    components = settings.get_project_config(folder)["tool"]["flwr"]["app"]["components"]
    list_nodes = engine.InMemoryGrid.get_node_ids
    push = engine.InMemoryGrid.push_messages
    pull = engine.InMemoryGrid.pull_messages
    models: list[Any] = []
    evaluations: list[dict[str, Any]] = []

    def get_node_ids(grid: Any) -> Any:
        # Or the first round would sample from those that happen to be there.
        while len(known := list(list_nodes(grid))) < nodes:
            time.sleep(0.01)
        return known

    def push_messages(grid: Any, messages: Any) -> Any:
        messages = list(messages)
        kind = messages[0].metadata.message_type if messages else ""
        if kind == "evaluate" and not models:
            [record] = messages[0].content.array_records.values()
            models.append({name: array.numpy() for name, array in record.items()})
        return push(grid, messages)

    def pull_messages(grid: Any, *arguments: Any, **options: Any) -> Any:
        replies = list(pull(grid, *arguments, **options))
        if errors := [reply.error.reason for reply in replies if reply.has_error()]:
            print(errors[0], file=sys.stderr, flush=True)
            os._exit(1)
        evaluations.extend(
            {name: value for record in reply.content.values() for name, value in record.items()}
            for reply in replies
            if reply.metadata.message_type == "evaluate"
        )
        return replies

    engine.InMemoryGrid.get_node_ids = get_node_ids
    engine.InMemoryGrid.push_messages = push_messages
    engine.InMemoryGrid.pull_messages = pull_messages
    engine._run_simulation(  # the public function has no run config
        nodes,
        engine.EventType.PYTHON_API_RUN_SIMULATION_LEAVE,
        client_app_attr=components["clientapp"],
        server_app_attr=components["serverapp"],
        server_app_context=engine.Context(
            1, 0, {}, engine.RecordDict(), settings.get_fused_config_from_dir(folder, overrides)
        ),
        backend_config={
            "client_resources": {"num_cpus": 1, "num_gpus": 0},
            "init_args": {"include_dashboard": False},
        },
        app_dir=str(folder),
        run=run,
        is_app=True,
    )
    last = evaluations[-nodes:]
    weights = [one.get("num-examples", one.get("num_examples")) for one in last]
    accuracy = (
        float(np.average([one["accuracy"] for one in last], weights=np.array(weights)))
        if last
        else None
    )
    np.savez("first_round.npz", **(models[0] if models else {}))
    Path("control.json").write_text(json.dumps({"accuracy": accuracy}))


if __name__ == "__main__":
    simulate(Path(sys.argv[1]).resolve(), int(sys.argv[2]), json.loads(sys.argv[3]))
