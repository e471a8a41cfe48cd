"""Run a case at two sites, and write down what passes between the organizer and the first.

A transcript maps labels, such as ``round 2 reply``, to JSON values. Sentences are left out,
so that rewording one needs no new protocol.
"""

import json
from pkgutil import resolve_name
from unittest.mock import patch

import numpy as np

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.strategy import in_process
from fedcore.tasks.client_methods import call_method
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.base.result import FIT_FILE, RESULT_FILE
from fedcore_studies.analyses.errors import DataRuleError
from support.analyses import create_sites
from tests.studies.analyses.golden.cases import CASES, CODEBOOK, STRATEGY_PARAMETERS, make_table

_MAX_VALUES = 16
_PROJECTIONS = 4
_RULES = DatasetRules(disclosure="detailed", pooled_thresholds=True)


def transcribe(analysis, case):
    """Return the transcript of a case."""
    transcript = {}
    try:
        _run(analysis, case, transcript)
    except DataRuleError as error:
        transcript["refusal"] = [error.rule.name, error.variable]
    except TaskRefusedError as error:
        transcript["refusal"] = [error.__cause__.rule.name, error.__cause__.variable]
    assert ("refusal" in transcript) == case.startswith("refuses"), (
        case,
        transcript.get("refusal"),
    )
    # Nine digits are well within the tolerance, and keep the files short.
    return json.loads(json.dumps(transcript), parse_float=lambda text: float(f"{float(text):.9g}"))


def _run(name, case, transcript):
    analysis = resolve_name(BUILT_IN_ANALYSES[name].entrypoint)
    options = dict(CASES[name][case])
    codebook = options.pop("codebook", CODEBOOK)
    tasks, parameters = create_sites(
        analysis, [make_table(0), make_table(1)], codebook, _RULES, **options
    )

    def call_and_note(task, method, weights, work, samples):
        if task is not tasks[0]:
            return call_method(task, method, weights, work, samples)
        label = f"round {work.round}"
        transcript[f"{label} call"] = [method, dict(work.config)]
        transcript[f"{label} request"] = _describe_arrays({**weights, **work.extra})
        reply = call_method(task, method, weights, work, samples)
        transcript[f"{label} reply"] = _describe_arrays(reply.weights)
        return reply

    with patch.object(in_process, "call_method", call_and_note):
        run = in_process.run_in_process(
            analysis.strategy,
            tasks,
            parameters=STRATEGY_PARAMETERS.get(name),
            task_parameters=parameters,
        )

    result = json.loads(run.files[RESULT_FILE])
    transcript["files"] = sorted(run.files)
    transcript["account"] = result["account"]
    transcript["warnings"] = len(result["warnings"])
    for table, content in result["tables"].items():
        transcript[f"table {table}"] = [content["head"], *content["rows"]]
    transcript["model"] = _describe_arrays(run.weights)
    if FIT_FILE in run.files:
        transcript["fit"] = json.loads(run.files[FIT_FILE])
    if BUILT_IN_ANALYSES[name].has_evaluators:
        transcript["evaluation"] = tasks[0].evaluate(run.weights).metrics


def _describe_arrays(arrays):
    """Return the dtype, the shape and the values of each array."""
    described = {}
    for name, array in sorted(arrays.items()):
        if name == "description":  # a model keeps it as JSON text
            described[name] = json.loads(array.tobytes())
            continue
        values = np.ravel(array)
        # The checksum of the rows and its square depend on the site's random secret.
        if name == "rows.checks":
            values = values[2:]
        # A few weighted sums stand for a long array. They depend on each value and its position.
        # On a logarithmic scale, a huge value does not hide the others.
        if len(values) > _MAX_VALUES:
            weights = np.random.RandomState(0).uniform(1, 2, (_PROJECTIONS, len(values)))
            values = weights @ np.nan_to_num(
                np.arcsinh(values, dtype=float), nan=-1, posinf=-2, neginf=-3
            )
        described[name] = [f"{array.dtype}{list(array.shape)}", *values.tolist()]
    return described
