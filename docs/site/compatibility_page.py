"""Generate docs/reference/compatibility.md from the declarations of the options."""

from fedcore.protocol import conflicts
from fedcore.protocol.capabilities import Option
from fedcore.protocol.conflicts import find_conflict, find_conflicts
from fedcore.spec.compatibility import JOB_OPTIONS, REQUEST_OPTIONS

_PAGE = """# Combining options

An option either takes effect or is refused. "Currently needs" marks a combination that is possible in principle but not
implemented. `make crd` generates this page.

## What each kind of code can use

A script needs [`fedcore.batches`](../guides/scripts.md#end-rounds-within-an-epoch) for steps, and to stop within an epoch.
A task with its own `train` has to [implement steps, FedProx and SCAFFOLD](../guides/algorithms.md) itself.

{ways}

## Fields of a job

`fedcore validate`, `fedcore run` and `kubectl apply` refuse these pairs. A strategy does more than train if it has `methods`
other than `train`, or if it asks for anything but the mean of the trained models. The latter fails the job
[when the request is made](../guides/strategies.md).

{fields}

## Requests of a strategy

`fedcore validate` checks `needs_each_reply`. Otherwise, the job fails before any worker gets the request.

{requests}

## Settings of a worker

A worker refuses to take part in this case. It also checks the other tables against what the coordinator tells it, and
against its own `clipNorm`.

{worker}

## Models of a script

A worker refuses these once it knows the script's model, such as one of Keras, JAX or NumPy. `fedcore validate --try` shows that.

{models}

## Flower apps

These are refused when the job is derived from [the app](../guides/flower.md), as are the fields that the app sets itself.

{flower}
"""  # noqa: E501
_WAYS = {
    "`TorchTask`": [],
    "PyTorch script, Hugging Face, Lightning": [conflicts.SCRIPT],
    "Keras, JAX or NumPy script": [conflicts.SCRIPT, conflicts.OTHER_FRAMEWORK],
    "Flower app": [conflicts.FLOWER_APP],
}
_FEATURES = {
    "Rounds by steps": [conflicts.STEPS],
    "Less work for slow sites (`balanced`)": [conflicts.BALANCED],
    "FedProx": [conflicts.FEDPROX],
    "SCAFFOLD": [conflicts.SCAFFOLD],
    "Equal weights": [conflicts.EQUAL_WEIGHTS],
    "Early stopping": [conflicts.PATIENCE],
    "Baselines": [conflicts.BASELINES],
    "Secure aggregation": [conflicts.SECURE_AGGREGATION],
    "Compression": [conflicts.COMPRESSION],
    "Client-level privacy": [conflicts.PRIVACY, conflicts.CLIENT_PRIVACY],
    "Record-level privacy": [conflicts.PRIVACY, conflicts.RECORD_PRIVACY],
    "Simulation": [conflicts.SIMULATION],
}


def page() -> str:
    """Return docs/reference/compatibility.md."""
    return _PAGE.format(
        ways=_table_of_ways(),
        models=_table(conflicts.OTHER_FRAMEWORK),
        fields=_table(*JOB_OPTIONS),
        requests=_table(*REQUEST_OPTIONS),
        worker=_table(conflicts.SITE_POLICY),
        flower=_table(conflicts.FLOWER_APP),
    )


def _table_of_ways() -> str:
    """Return a Markdown table with a column for each kind of code, and a row for each feature."""
    lines = [f"| | {' | '.join(_WAYS)} |", "|---" * (1 + len(_WAYS)) + "|"]
    for name, feature in _FEATURES.items():
        cells = ["no" if find_conflict([*way, *feature]) else "yes" for way in _WAYS.values()]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _table(*options: Option) -> str:
    """Return a Markdown table of the conflicts between these options and those of a job."""
    lines = ["| option | cannot be used with | reason |", "|---|---|---|"]
    further_options = [option for option in options if option not in JOB_OPTIONS]
    for conflict in find_conflicts([*JOB_OPTIONS, *further_options]):
        is_involved = conflict.option in options or conflict.other in options
        if is_involved:
            lines.append(f"| {conflict.option} | {conflict.other} | {conflict.reason} |")
    return "\n".join(lines)


if __name__ == "__main__":
    print(page(), end="")
