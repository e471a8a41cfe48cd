"""Everything that a Flower app says takes effect, or is refused."""

import json
from collections import Counter
from contextlib import nullcontext
from importlib import metadata

import numpy as np
import pytest
from packaging.version import Version

from fedcore.integrations.flower import versions
from fedcore.integrations.flower.errors import FlowerAppError

pytestmark = pytest.mark.flower

SECURE = "security.secureAggregation.mode=required"
CLIENT = """
    @client.train()
    def train(message, context):
        index, config = context.node_config["partition-id"], message.content["config"]
        note("calls", "train", config["server-round"], index)
        arrays = [array + index + 1 for array in message.content["arrays"].to_numpy_ndarrays()]
        return reply(message, arrays, num__examples=index + 1, train_loss=float(index))

    @client.evaluate()
    def evaluate(message, context):
        index = context.node_config["partition-id"]
        note("calls", "evaluate", message.content["config"]["server-round"], index)
        return reply(message, num__examples=10 - index, accuracy=index / 10, recalls=[index, 1])
"""


def server(strategy, arguments=""):
    return f"""
    @server.main()
    def main(grid, context):
        arrays = ArrayRecord([np.full(2, float(position)) for position in range(12)])
        result = {strategy}.start(grid, arrays, context.run_config["rounds"], {arguments})
        kinds = (result.train_metrics_clientapp, result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp)
        history = [{{number: dict(record) for number, record in kind.items()}} for kind in kinds]
        note("result", [array[0] for array in result.arrays.to_numpy_ndarrays()], *history)
    """  # noqa: E501


def skip_before_flower(version):
    if Version(metadata.version("flwr")) < Version(version):
        pytest.skip(f"needs Flower {version}")


def test_stock_fedavg_gives_the_same_model_and_result_however_it_runs(write_app, run_app):
    test = (
        "evaluate_fn=lambda number, arrays: note('tested', number) or MetricRecord({'first': "
        "arrays['0'].numpy()[0].item()})"
    )
    app = write_app(CLIENT, server("FedAvg()", test))
    plain = run_app(app, "--workers", 3)
    [(final, trained, evaluated, tested)] = plain.notes("result")
    step = 14 / 6
    assert final == pytest.approx(np.arange(12) + 2 * step)
    assert [plain.weights[str(position)][0] for position in range(12)] == final
    assert trained == {number: {"train_loss": pytest.approx(8 / 6)} for number in "12"}
    assert evaluated == {
        number: {"accuracy": pytest.approx(2.5 / 27), "recalls": pytest.approx([25 / 27, 1])}
        for number in "12"
    }
    assert tested == {str(number): {"first": pytest.approx(number * step)} for number in range(3)}
    assert plain.summary["metrics"]["test_first"] == final[0]

    for options in (["--simulate"], ["--kill", "coordinator@3"], [SECURE]):
        other = run_app(app, "--workers", 3, *options)
        assert other.summary["coordinator_restarts"] == ("--kill" in options)
        assert other.bytes == plain.bytes
        assert other.notes("result")[-1] == json.loads(
            json.dumps([final, trained, evaluated, tested]), parse_float=near
        )
        assert other.notes("tested").count([0]) == 1


def near(text):
    return pytest.approx(float(text), abs=1e-6)


@pytest.mark.parametrize(
    ("train", "evaluate", "options"),
    [(2, 3, []), (4, 2, ["--simulate"]), (2, 3, ["--simulate"]), (2, 0, ["--simulate"])],
)
def test_fractions_decide_how_many_nodes_train_and_evaluate(
    write_app, run_app, train, evaluate, options
):
    app = write_app(
        CLIENT, server(f"FedAvg(fraction_train={train / 4}, fraction_evaluate={evaluate / 4})")
    )
    run = run_app(app, "--workers", 4, "task.parameters.rounds=4", *options)
    calls = run.notes("calls")
    expected = Counter(
        {
            (kind, number): size
            for kind, size in (("train", train), ("evaluate", evaluate))
            for number in range(1, 5)
        }
    )
    assert Counter((kind, number) for kind, number, _ in calls) == expected
    for number, metrics in run.notes("result")[0][2].items():
        nodes = np.array([index for *call, index in calls if call == ["evaluate", int(number)]])
        assert metrics["accuracy"] == pytest.approx(np.average(nodes / 10, weights=10 - nodes))


def test_configs_keys_state_mods_and_lifespans_take_effect(write_app, run_app):
    app = write_app("""
    def double(message, context, call_next):
        answer = call_next(message, context)
        answer.content["arrays"] = ArrayRecord([2 * array for array in answer.content["arrays"].to_numpy_ndarrays()])
        return answer

    @server.lifespan()
    def server_lifespan(context):
        yield
        note("ended", "server")

    @client.lifespan()
    def client_lifespan(context):
        state = context.state.setdefault("calls", ConfigRecord({"kinds": b""}))
        state["kinds"] += b"."
        yield

    @client.train(mods=[double])
    def train(message, context):
        calls = len(context.state["calls"]["kinds"])
        expected = {"key": b"\\xff", "limit": float("inf"), "sizes": [1, 2], "server-round": calls // 2 + 1}
        assert dict(message.content["settings"]) == expected
        step = context.run_config["train.rate"] * context.node_config["site"] * calls
        return reply(message, [message.content["model"]["0"].numpy() + step], rows=1 + 2 * context.node_config["site"])

    @client.evaluate()
    def evaluate(message, context):
        return reply(message, rows=1, threshold=message.content["settings"]["threshold"])

    @server.main()
    def main(grid, context):
        FedAvg(weighted_by_key="rows", arrayrecord_key="model", configrecord_key="settings").start(
            grid, ArrayRecord([np.zeros(1)]), 2, timeout=777, evaluate_config=ConfigRecord({"threshold": 0.25}),
            train_config=ConfigRecord({"key": b"\\xff", "limit": float("inf"), "sizes": [1, 2]}),
        )
    """)  # noqa: E501
    run = run_app(
        app,
        "task.parameters.train.rate=4",
        "task.parameters.node-config.site={index}",
        "--kill",
        "worker-1@3",
    )
    assert run.summary["worker_restarts"] == 1
    assert run.weights["0"] == 2 * (2 * 3 + 3 * 3)
    assert run.summary["metrics"] == {"threshold": 0.25}
    assert run.notes("ended") == [["server"], ["server"]]  # the first run only finds the settings
    assert "roundTimeoutSeconds: 777" in (run.folder / "run/job.yaml").read_text()


CUSTOM = """
    class TwoPerRound(FedAvg):
        def configure_train(self, number, arrays, config, grid):
            nodes = sorted(grid.get_node_ids())[number - 1 : number + 1]
            return [Message(RecordDict({"arrays": arrays, "config": ConfigRecord({"server-round": 10 * number + position})}), node, "train")
                    for position, node in enumerate(nodes)]

        def start(self, grid, initial_arrays, num_rounds):
            assert len(grid.get_node_ids()) == 3
            return super().start(grid, initial_arrays, num_rounds)
"""  # noqa: E501


def test_another_strategy_selects_nodes_and_gets_each_reply(write_app, run_app):
    app = write_app(CLIENT, CUSTOM, server("TwoPerRound()"))
    run = run_app(app, "--workers", 3)
    assert (
        "TwoPerRound is not stock FedAvg, so the ServerApp sees each update, and the run cannot "
        "resume" in run.output
    )
    assert sorted(call[1:] for call in run.notes("calls") if call[0] == "train") == [
        [10, 0],
        [11, 1],
        [20, 1],
        [21, 2],
    ]
    assert run.weights["11"] == pytest.approx(11 + 5 / 3 + 13 / 5)
    assert (
        "cannot resume after a restart"
        in run_app(app, "--workers", 3, "--kill", "coordinator@3", exit_code=1).summary["message"]
    )


LEGACY = """
    from flwr.client import NumPyClient
    from flwr.common import ndarrays_to_parameters
    from flwr.server import ServerAppComponents, ServerConfig, strategy

    class Client(NumPyClient):
        def __init__(self, index):
            self.index = index

        def fit(self, arrays, config):
            return [array + config["step"] * self.index for array in arrays], 1 + self.index, {}

        def evaluate(self, arrays, config):
            return config["loss"], 1 + self.index, {"accuracy": self.index / 10, "loss": 7}

    client = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client())
    server = ServerApp(server_fn=lambda context: ServerAppComponents(config=ServerConfig(2), strategy=strategy.FedAvg(
        initial_parameters=ndarrays_to_parameters([np.full(1, float(position)) for position in range(12)]),
        on_fit_config_fn=lambda number: {"step": 3.0 * number},
        on_evaluate_config_fn=lambda number: {"loss": 0.5 * number},
        evaluate_fn=lambda number, arrays, config: (arrays[10].item(), {"round": number}),
        evaluate_metrics_aggregation_fn=lambda results: {"summary": %s},
    )))
"""  # noqa: E501


def test_the_functions_of_a_server_fn_take_effect_and_get_only_real_replies(write_app, run_app):
    run = run_app(
        write_app(LEGACY % 'note("got", *results) or max(one["accuracy"] for _, one in results)')
    )
    assert (
        run.notes("got")
        == [[[1, {"accuracy": 0.0, "loss": 7}], [2, {"accuracy": 0.1, "loss": 7}]]] * 2
    )
    assert run.summary["metrics"] == pytest.approx(
        {"summary": 0.1, "loss": 1.0, "test_loss": 16.0, "test_round": 2}
    )
    assert run.weights["10"] == pytest.approx(16.0)


FUNCTIONS = """
    def largest(replies, key):
        note("got", [dict(reply["metrics"]) for reply in replies])
        names = {"train_loss", "accuracy"} & set(replies[0]["metrics"])
        return MetricRecord({name: max(reply["metrics"][name] for reply in replies) for name in names})
"""  # noqa: E501


def test_a_function_gets_the_metrics_of_each_node_or_the_user_is_told(write_app, run_app):
    app = write_app(
        CLIENT,
        FUNCTIONS,
        server("FedAvg(train_metrics_aggr_fn=largest, evaluate_metrics_aggr_fn=largest)"),
    )
    run = run_app(app, "--workers", 3, "--kill", "coordinator@3")
    trained = [{"train_loss": index, "num-examples": index + 1} for index in range(3)]
    evaluated = [
        {"accuracy": index / 10, "recalls": [index, 1], "num-examples": 10 - index}
        for index in range(3)
    ]
    assert all(replies in (trained, evaluated) for [replies] in run.notes("got"))
    assert run.notes("result")[-1][1:3] == [
        dict.fromkeys("12", metrics) for metrics in ({"train_loss": 2}, {"accuracy": 0.2})
    ]
    assert run.summary["coordinator_restarts"] == 1
    assert "weighted means" not in run.output
    for option in ("--simulate", SECURE):
        pooled = run_app(app, "--workers", 3, option)
        assert (
            "evaluate_metrics_aggr_fn will get their weighted means as the reply of one node"
            in pooled.output
        )
        assert "flower_metrics_pooled" in (pooled.folder / "run/logs/coordinator.log").read_text()
        assert pooled.summary["metrics"] == pytest.approx({"accuracy": 2.5 / 27})


def test_a_function_that_needs_more_than_metrics_fails_with_advice(write_app, run_app):
    app = write_app(
        CLIENT, server("FedAvg(train_metrics_aggr_fn=lambda replies, key: replies[0]['arrays'])")
    )
    assert "train_metrics_aggr_fn needs 'arrays'" in run_app(app, exit_code=1).summary["message"]


@pytest.mark.parametrize(
    "options", [[], ["--simulate"], [SECURE]], ids=["plain", "simulated", "secure"]
)
def test_nan_at_one_node_is_nan_in_the_result_and_keeps_its_position(write_app, run_app, options):
    metrics = (
        "accuracy=0.5 if index else np.nan, recalls=[np.nan, 0.5, 0.5 if index else np.nan, 0.25, "
        "np.nan]"
    )
    app = write_app(
        CLIENT.replace("accuracy=index / 10, recalls=[index, 1]", metrics), server("FedAvg()")
    )
    run = run_app(app, "--workers", 4, *options)
    np.testing.assert_equal(
        run.notes("result")[0][2]["2"],
        {"accuracy": np.nan, "recalls": [np.nan, 0.5, np.nan, 0.25, np.nan]},
    )
    assert run.summary["metrics"] == {"recalls[1]": 0.5, "recalls[3]": 0.25}


def test_a_fraction_that_changes_during_the_run_fails_the_job(write_app, run_app):
    change = (
        "evaluate_fn=lambda number, arrays: setattr(strategy, 'fraction_train', 0.5 + number / 2)"
    )
    app = write_app(
        CLIENT, server("(strategy := FedAvg(fraction_train=0.5, min_train_nodes=1))", change)
    )
    assert (
        "now samples 2 nodes to train, but it started with 1"
        in run_app(app, exit_code=1).summary["message"]
    )


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ("", None),
        (
            (
                "import numpy, flwr.server.strategy.fedavg as module; module.aggregate_inplace = "
                "lambda _: [numpy.zeros(1)]"
            ),
            "gives",
        ),
        ("import flwr.app; del flwr.app.Metadata", "ImportError"),
    ],
    ids=["compatible", "other arithmetic", "other names"],
)
def test_a_newer_flower_has_to_pass_the_self_test(tmp_path, monkeypatch, change, problem):
    (tmp_path / "sitecustomize.py").write_text(change)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(versions, "NEWEST", (1, 0))
    versions.run_self_test.cache_clear()
    with (
        pytest.raises(FlowerAppError, match=rf"fails FedCore's self-test.*{problem}")
        if problem
        else nullcontext()
    ):
        versions.check_flwr_version()


STOPS_AT_FIVE = """
    @server.main()
    def main(grid, context):
        def should_stop(number, result):
            return result.arrays["0"].numpy()[0] >= 5

        result = FedAvg().start(grid, ArrayRecord([np.zeros(1)]), 9, should_stop=should_stop)
        note("result", list(result.evaluate_metrics_clientapp))
"""


@pytest.mark.parametrize(
    "options", [[], ["--simulate"], [SECURE]], ids=["processes", "simulated", "masked"]
)
def test_should_stop_ends_the_job(write_app, run_app, options):
    skip_before_flower("1.47")
    run = run_app(write_app(CLIENT, STOPS_AT_FIVE), "--workers", 3, *options)
    assert run.weights["0"] == pytest.approx(7)  # each round adds 14 / 6
    assert run.notes("result") == [[[1, 2, 3]]]


def test_an_app_with_should_stop_does_not_resume(write_app, run_app):
    """A replay has only the newest arrays, with which a patience would run out too early."""
    skip_before_flower("1.47")
    app = write_app(CLIENT, STOPS_AT_FIVE)
    run = run_app(app, "--workers", 3, "--kill", "coordinator@4", exit_code=1)
    assert "note: the app has should_stop, so the run cannot resume" in run.output
    assert "an app with should_stop cannot resume" in run.summary["message"]


OWN_LOOP = """
    from flwr.serverapp.strategy.strategy_utils import send_and_receive

    class OneRound(FedAvg):
        def start(self, grid, arrays, num_rounds):
            messages = self.configure_train(1, arrays, ConfigRecord(), grid)
            arrays, _ = self.aggregate_train(1, send_and_receive(grid, messages, timeout=60))
            return Result(arrays=arrays)

    @server.main()
    def main(grid, context):
        OneRound().start(grid, ArrayRecord([np.zeros(1)]), 1)
"""


@pytest.mark.parametrize("options", [[], ["--simulate"]], ids=["processes", "simulated"])
def test_an_own_loop_can_exchange_messages_as_flowers_does(write_app, run_app, options):
    skip_before_flower("1.47")
    run = run_app(write_app(CLIENT, OWN_LOOP), "--workers", 3, *options)
    assert run.weights["0"] == pytest.approx(14 / 6)


def test_a_failed_node_is_not_accepted_if_the_strategy_says_so(write_app, run_app):
    source = (LEGACY % 0).replace("1 + self.index, {}", "self.index, {}")
    assert run_app(write_app(source), "--simulate").weights["10"] == 19
    strict = source.replace("strategy.FedAvg(", "strategy.FedAvg(accept_failures=False,")
    assert (
        "only 1 of 2 nodes have replied"
        in run_app(write_app(strict), "--simulate", exit_code=1).summary["message"]
    )


DIRECT = """
    @server.main()
    def main(grid, context):
        try:
            grid.get_node_ids()
        except Exception:
            pass
"""


@pytest.mark.parametrize(
    ("source", "options", "problem"),
    [
        (DIRECT, [], "uses Grid.get_node_ids() directly at app.py:"),
        ("server.main()(lambda grid, context: None)", [], "without starting a strategy"),
        (
            server("FedAdam()"),
            [SECURE],
            (
                "FedAdam is not stock FedAvg, and a strategy that needs each reply cannot be used "
                "with secure"
            ),
        ),
        (server("FedAdam()"), ["quorum.percent=50"], "every node that it selects must reply"),
        (server("FedAdam()"), ["workers.maxSamples=4"], "maxSamples would not limit that"),
        (
            server("FedAvg(min_available_nodes=5)"),
            ["--workers", 4],
            "needs 5 nodes, but the job has 4",
        ),
        (
            server("FedAvg(fraction_evaluate=0.5)"),
            ["--workers", 4, SECURE],
            "4 train and 2 evaluate",
        ),
    ],
    ids=[
        "grid",
        "no strategy",
        "secure",
        "quorum",
        "sample limit",
        "too few nodes",
        "samples differ",
    ],
)
def test_rejects_unsupported_apps_before_the_start(write_app, run_app, source, options, problem):
    assert problem in run_app(write_app(CLIENT, source), *options, exit_code=2).output


@pytest.mark.parametrize(
    ("afterwards", "problem"),
    [
        ("grid.send_and_receive([])", "uses Grid.send_and_receive()"),
        ("FedAvg().start(grid, arrays)", "second strategy"),
    ],
)
def test_code_after_the_strategy_can_fail_the_job(write_app, run_app, afterwards, problem):
    app = write_app(CLIENT, f"{server('FedAvg()').rstrip()}\n        {afterwards}\n")
    assert problem in run_app(app, "--simulate", exit_code=1).summary["message"]


def test_the_resolved_job_is_a_job_file_for_the_folder(write_app, run_app):
    app = write_app(CLIENT, server("FedAvg()"))
    (app / "job.yaml").write_text(
        run_app(app, "--resolved", "workers.replicas=3", command="validate").stdout
    )
    assert "worker 0:" in run_app(app, "--try", command="validate").output
    assert run_app(app).weights["0"] == pytest.approx(14 / 3)
    assert (
        "does not match the ServerApp"
        in run_app(app, "task.parameters.rounds=1", exit_code=1).summary["message"]
    )


@pytest.mark.parametrize("side", ["server", "client"])
def test_the_noise_of_differential_privacy_cannot_be_repeated(write_app, run_app, side):
    strategy = "FedAvg(fraction_evaluate=0.0)"
    if side == "server":
        app = write_app(
            CLIENT, server(f"DifferentialPrivacyServerSideFixedClipping({strategy}, 100.0, 1.0, 2)")
        )
    else:
        mod = (
            "    from flwr.clientapp.mod import LocalDpMod\n"
            "    @client.train(mods=[LocalDpMod(1.0, 1.0, 0.1, 1e-5)])"
        )
        app = write_app(CLIENT.replace("    @client.train()", mod), server(strategy))
    first, second = (run_app(app).weights["0"] for _ in range(2))
    assert not np.isclose(first, second).any()


def test_stock_fedavg_without_evaluation_can_be_clipped_and_compressed(write_app, run_app):
    app = write_app(CLIENT, server("FedAvg(fraction_evaluate=0.0)"))
    run = run_app(app, "aggregation.clipNorm=0.5", "transport.compression=true")
    # Each of two rounds moves all 24 values equally.
    assert run.weights["0"] == pytest.approx(2 * 0.5 / np.sqrt(24), rel=0.01)
    assert run.summary["uncompressed"] == ["flower"]


def test_adaptive_clipping_is_refused_as_long_as_it_moves_the_wrong_way(write_app, run_app):
    app = write_app("""
        @client.train()
        def train(message, context):
            [array] = message.content["arrays"].to_numpy_ndarrays()
            return reply(message, [array + 1], num__examples=10)

        @server.main()
        def main(grid, context):
            strategy = DifferentialPrivacyServerSideAdaptiveClipping(
                FedAvg(fraction_evaluate=0.0), 0.01, 2, initial_clipping_norm=0.1
            )
            strategy.start(grid, ArrayRecord([np.zeros(1)]), num_rounds=2)
            note("bound", strategy.clipping_norm)
    """)
    if Version(metadata.version("flwr")) < Version("1.47"):
        assert "moves the bound of adaptive clipping away" in run_app(app, exit_code=2).output
        return
    [[bound]] = run_app(app).notes("bound")
    assert bound > 0.1  # each update has the norm 1


@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("q", [0.0, 5.0])
def test_the_older_qfedavg_is_warned_of_as_long_as_it_weights_all_clients_equally(q):
    from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.server.strategy import QFedAvg as OlderQFedAvg
    from flwr.serverapp.strategy import QFedAvg

    from fedcore.integrations.flower.stock import describe_strategy

    strategy = OlderQFedAvg(q_param=q, evaluate_fn=lambda *_: (2.0, {}))
    strategy.pre_weights = [np.zeros(2)]
    # Each client moves a weight of its own by 1. Their losses differ.
    replies = [
        FitRes(Status(Code.OK, ""), ndarrays_to_parameters([update]), 10, {"train_loss": loss})
        for update, loss in zip(np.eye(2), (0.1, 9.0), strict=True)
    ]
    parameters, _ = strategy.aggregate_fit(1, [(None, reply) for reply in replies], [])
    [[first, second]] = parameters_to_ndarrays(parameters)
    assert first == second > 0

    [fault] = describe_strategy(strategy, 1, None).known_faults
    assert "weights all clients equally" in fault
    assert not describe_strategy(QFedAvg(client_learning_rate=0.1), 1, None).known_faults


def test_a_strategy_that_needs_each_reply_can_be_simulated(write_app, run_app):
    app = write_app(CLIENT, server("FedAdam()"))
    np.testing.assert_equal(run_app(app, "--simulate").weights, run_app(app).weights)
