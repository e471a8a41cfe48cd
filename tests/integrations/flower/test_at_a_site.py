"""Neither a request nor a ClientApp can bypass the site's policy."""

import json

import pytest
import yaml

from fedcore.tasks import Context, DatasetRules, DeclinedError, Work

# Flower pins an old typer.
pytestmark = [pytest.mark.flower, pytest.mark.filterwarnings("ignore::DeprecationWarning:typer")]


def ask(method, rules, weighted_by=None, parameters=()):
    """Return a node's answer to a request for a weighted reply or, without ``weighted_by``, for the
    whole reply.
    """
    from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict

    from fedcore.integrations.flower.node import FlowerNode

    def app(message, _context):
        return Message(
            RecordDict(
                {
                    "arrays": ArrayRecord(),
                    "metrics": MetricRecord({"num-examples": 200, "deaths": 7}),
                }
            ),
            reply_to=message,
        )

    message = {"type": method, "group": "", "content": []}
    config = (
        {"message": json.dumps(message), "weighted_by": weighted_by}
        if weighted_by
        else {"messages": json.dumps({0: [message]})}
    )
    node = FlowerNode(app, {}, Context(0, 3, 0, dict(parameters), dataset=rules))
    return getattr(node, method)({}, Work(epochs=1, seed=0, round=1, config=config))


@pytest.mark.parametrize("method", ["train", "evaluate"])
def test_whole_replies_leave_a_site_only_in_a_detailed_job(method):
    assert (
        b'"deaths": 7'
        in ask(method, DatasetRules(disclosure="detailed")).weights["replies"].tobytes()
    )
    with pytest.raises(DeclinedError, match="whole replies need the disclosure level detailed"):
        ask(method, DatasetRules())


@pytest.mark.parametrize("method", ["train", "evaluate"])
def test_a_withheld_metric_cannot_be_read_as_the_weight(method):
    assert ask(method, DatasetRules(), "num-examples").samples == 200
    assert ask(method, DatasetRules(), "deaths", {"flower.weighted-by": "deaths"}).samples == 7, (
        "the site has approved it"
    )
    with pytest.raises(DeclinedError, match="a different metric than the job does"):
        ask(method, DatasetRules(), "deaths")


@pytest.mark.parametrize(
    ("strategy", "lines"),
    [
        ("FedAvg(weighted_by_key='rows')", ["disclosure: aggregate", "flower.weighted-by: rows"]),
        ("FedMedian()", ["disclosure: detailed"]),
    ],
)
def test_the_job_declares_what_the_strategy_sees(write_app, run_app, strategy, lines):
    app = write_app(
        f"server.main()(lambda grid, context: {strategy}.start(grid, ArrayRecord([np.zeros(1)]), "
        "1))"
    )
    resolved = run_app(app, "--resolved", command="validate").stdout
    assert [line for line in lines if line not in resolved] == []
    if "disclosure: detailed" in lines:
        assert (
            "remove task.disclosure"
            in run_app(app, "task.disclosure=aggregate", command="validate", exit_code=2).output
        )


_ESCAPING_APP = """
# The organizer imports this module too.
if "FEDCORE_DATA" in os.environ:
    from escape_attempts import try_all
    try_all("import")

@client.train()
def train(message, context):
    try_all("training")
    return reply(message, [np.ones(1)], num__examples=120)

@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    strategy.start(grid, ArrayRecord([np.zeros(1)]), 1)
"""


@pytest.mark.linux
@pytest.mark.parametrize("enabled", [True, False])
@pytest.mark.studies
def test_an_app_gets_out_only_without_the_sandbox(write_app, run_app, tmp_path, enabled):
    from support.escapes import check_escapes  # it imports the old typer

    app = write_app(_ESCAPING_APP)
    resolved = run_app(app, "workers.replicas=1", "--resolved", command="validate").stdout
    spec = yaml.safe_load(resolved)["spec"]
    spec = {field: spec[field] for field in ("task", "strategy", "rounds")}
    files = {name: (app / name).read_text() for name in ("app.py", "pyproject.toml")}
    # A trial cannot train, because only the hub has the strategy's request.
    check_escapes(tmp_path, spec, files, {"enabled": enabled}, trial_moments=["import"])
