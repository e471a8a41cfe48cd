"""Measure how much the two fuzzers detect: ``python -m tests.fuzzing.holes [--all] [NAME...]``
opens former holes, one at a time.

Where the code around a hole has changed, the hole is opened in the form that it would take today.
"""

import sys
from typing import NamedTuple

from tests.support.mutations import report, run_mutated

HISTORIES = range(10_000)
ALL_HISTORIES = range(12_000)
"""Including those with sums across sites, and other later kinds."""
_CLIENT = "privacy/secure_aggregation/client.py"
_SEND_LABELS = [
    (
        "sums/calls.py",
        "    parts = values if isinstance(values, tuple) else (values,)\n",
        (
            "    if isinstance(values, Mapping):\n"
            "        name, values = f'{name} {sorted(values)}', tuple(values.values())\n"
            "    parts = values if isinstance(values, tuple) else (values,)\n"
        ),
    )
]
HOLES = {
    "a trained model is uploaded as the initial weights": [
        (_CLIENT, "if model is None and self._has_trained:", "if False:")
    ],
    "the other sites get other terms": [
        ("protocol/messages.py", "if name not in _UNSIGNED}", "if False}")
    ],
    "a second update gets the masks of the first": [
        (
            "worker/pipeline.py",
            "and order.kind is not OrderKind.EVALUATE:\n",
            (
                "and order.kind is not OrderKind.EVALUATE:\n"
                "            if answer.sealed is not None:\n"
                "                self._protection._hold_back(order, answer)\n"
            ),
        )
    ],
    "the other sites train for no epochs": [
        (_CLIENT, "work.epochs == highest and work.min_epochs >= lowest", "True")
    ],
    "simulated clients bypass secure aggregation": [
        ("worker/assembly.py", "SIMULATION: welcome.client_sums is not None", "SIMULATION: False")
    ],
    "a rejection quotes a value": [
        (
            "privacy/secure_aggregation/encoding.py",
            "its delta exceeds",
            "its delta, {math.sqrt(squares)}, exceeds",
        ),
        (
            "worker/allowlist.py",
            '            "detail": "",\n',
            "",
        ),
    ],
    "a model is reused without one site": [
        ("privacy/secure_aggregation/member.py", "{UPDATES: included}", "{}")
    ],
    "a model is reused with other epochs for one site": [
        (_CLIENT, "self._history.fraction(self._model_sha256)", "None")
    ],
    "the keys of a sum leave": _SEND_LABELS,
    "two sums have different members": [
        ("privacy/secure_aggregation/member.py", "self._history.add(context.base, joined_sums)", "")
    ],
    "a sum's masks are bound only to its name": [
        ("privacy/secure_aggregation/member.py", "basis {metric.basis} ", "")
    ],
}
"""For each hole: the file, the correct text and its replacement, once or several times."""
QUICK_HISTORIES = (10, 24, 86, 118, 157, 264, 616, 965, 10_002, 10_019, 10_027)
"""The histories that CI plays: for each hole, the first that reveals it. If one is no longer
found, search with ``--all``."""
_FIRST_LEAK = """
from tests.fuzzing.histories import play_quietly
for seed in {seeds}:
    if leak := play_quietly(seed).find_leak():
        print(f"seed {{seed}}: {{leak}}")
        break
"""


class PolicyHole(NamedTuple):
    """A hole that the test of non-interference must find in this kind of job, with a problem that
    matches this pattern.
    """

    kind: str
    problem: str
    replacements: list


_ANALYSIS = "analyses/base/site.py"
_GATE = "federation/site/gate/gate.py"
_POLICY = "federation/site/worker_policy.py"
_REPETITION = "if kind is not OrderKind.FINISH and not counts.allows(kind, ticket):"
POLICY_HOLES = {
    "all members are only those of the sample": PolicyHole(
        "task",
        "updates has too few members.*with sampling",
        [("protocol/groups.py", "if per_round is not None and per_round < workers:", "if False:")],
    ),
    "metrics ignore members: all": PolicyHole(
        "task",
        "a metric has too few members",
        [
            (
                "privacy/secure_aggregation/member.py",
                "if self._trust.all_members:",
                "if self._trust.all_members and what == UPDATES:",
            )
        ],
    ),
    "a round is repeated with other models": PolicyHole(
        "task",
        "a second training",
        [
            (
                _GATE,
                _REPETITION,
                _REPETITION.replace("is not OrderKind.FINISH", "is OrderKind.EVALUATE"),
            )
        ],
    ),
    "maxNorm measures a masked update": PolicyHole(
        "task",
        "answer to train:.* rejection",
        [("federation/site/admission.py", 'if "encoding.max_norm" in settings', "if False")],
    ),
    "evaluations are not counted": PolicyHole(
        "validation of a task",
        "a second evaluation",
        [
            (
                _GATE,
                _REPETITION,
                _REPETITION.replace("is not OrderKind.FINISH", "is OrderKind.TRAIN"),
            )
        ],
    ),
    "a new run renews the approval": PolicyHole(
        "task", "a second training", [(_GATE, '}.requests"', '}.{self._welcome.run_id}.requests"')]
    ),
    "a restarted worker uploads its trained model as the initial weights": PolicyHole(
        "task",
        "answer to init: body",
        [(_GATE, "counts.latest not in ({}, {kind: ticket})", "self._has_run_task")],
    ),
    "each reply leaves, as for a Flower strategy": PolicyHole(
        "strategy without masks",
        "own reply has left",
        [(_POLICY, "request.call.reductions - allowed", "()")],
    ),
    "the metrics of a reply bypass the policy": PolicyHole(
        "strategy without masks",
        "train_metrics.unlisted",
        [(_GATE, "listed(report.train_metrics)", "report.train_metrics")],
    ),
    "boosting reports how many rows have a class": PolicyHole(
        "boosting",
        "answer to .*: eval_samples",
        [
            (_GATE, "self._public_count(_EVALUATION, report.eval_samples)", "report.eval_samples"),
            (
                "analyses/boosting/task.py",
                "rows.target, rows.margins)",
                "rows.target[rows.target > 0], rows.margins[rows.target > 0])",
            ),
        ],
    ),
    "failures are not limited": PolicyHole(
        "task", "requests have failed", [(_GATE, "MAX_FAILURES = 3", "MAX_FAILURES = 1000")]
    ),
    "a repeated request is trained again": PolicyHole(
        "strategy without masks",
        "a second update",
        [(_GATE, "self._record.recall(kind, self._answer_key) if is_repeated else None", "None")],
    ),
    "the sample count includes the ineligible rows": PolicyHole(
        "statistics by site",
        "the records change.*samples",
        [(_ANALYSIS, "len(self.rows)", "len(self.rows) + sum(self.rows.cohort.account.excluded)")],
    ),
    "a warning leaves without masks": PolicyHole(
        "curves",
        "the records change.*samples",
        [(_ANALYSIS, "len(self.rows)", "len(self.rows) + len(self.rows.warnings)")],
    ),
    "a site says in which round it has trained nothing": PolicyHole(
        "script",
        "the records change.*caveats",
        [("worker/allowlist.py", "if is_over else {Release.AT_ONCE}", "")],
    ),
    "a sum without thresholds lacks a site": PolicyHole(
        "pooled regression",
        "updates has too few members",
        [(_POLICY, 'True, "members": "all"}', "True}")],
    ),
    "a private job reports its loss": PolicyHole(
        "private task",
        "the records change.*train_loss",
        [
            (
                "privacy/task_runner.py",
                'update={"samples"',
                'update={"train_loss": trained.loss, "samples"',
            )
        ],
    ),
    "the keys of a sum depend on the records": PolicyHole(
        "sums", "the records change.*layout", _SEND_LABELS
    ),
    "a sum shows which site has floats": PolicyHole(
        "sums",
        "the records change.*layout",
        [
            (
                "protocol/sums.py",
                'without its values."""\n',
                'without its values."""\n    dtype: str = \'\'\n',
            ),
            (
                "tasks/sums.py",
                "SumPart(shape=array.shape)",
                "SumPart(shape=array.shape, dtype=array.dtype.name)",
            ),
        ],
    ),
    "minCount counts the rows of known people": PolicyHole(
        "sums without masks",
        "the records change.*values",
        [("sums/min_count.py", "np.asarray(people).astype(str)", "range(len(people))")],
    ),
    "minCount counts rows if the people are unknown": PolicyHole(
        "sums without masks",
        "the records change.*values",
        [("sums/min_count.py", "needed = threshold.rows", "needed = threshold.people")],
    ),
    "a few people may differ from the rest of a column": PolicyHole(
        "sums without masks",
        "the records change.*values",
        [("sums/min_count.py", "[is_rare & ~is_fill]", "[~np.isnan(column)]")],
    ),
    "a sum is repeated after another total": PolicyHole(
        "sums",
        "repeated with other earlier totals",
        [(_GATE, "if first.basis != addend.basis:", "if False:")],
    ),
}
QUICK_POLICY_HISTORIES = (9, 10, 14, 15, 29, 42, 48, 52, 63, 90, 144, 229, 378, 744, 4196, 8163)
QUICK_POLICY_HISTORIES += (11_001, 11_005, 11_006, 11_008, 11_012)
"""Like `QUICK_HISTORIES`, for the holes of the policy."""
_FIRST_PROBLEM = """
import re
from tests.studies.fuzzing.non_interference.checks import check_seeds
from tests.studies.fuzzing.non_interference.jobs import kind_of
for seed in {seeds}:
    if kind_of(seed) != {hole.kind!r}:
        continue
    if problems := [one for one in check_seeds([seed])[0].get(seed, ()) if re.search({hole.problem!r}, one)]:
        print(f"seed {{seed}}: {{problems[0]}}")
        break
"""  # noqa: E501


def find(name, seeds=None):
    """Return the first leak that is found with this hole, or an empty string.

    By default, only the histories of each run of CI are played.
    """
    if hole := POLICY_HOLES.get(name):
        return run_mutated(
            hole.replacements,
            _FIRST_PROBLEM.format(seeds=seeds or QUICK_POLICY_HISTORIES, hole=hole),
        ).strip()
    return run_mutated(HOLES[name], _FIRST_LEAK.format(seeds=seeds or QUICK_HISTORIES)).strip()


if __name__ == "__main__":
    names = [argument for argument in sys.argv[1:] if argument != "--all"]
    seeds = ALL_HISTORIES if "--all" in sys.argv else None
    sys.exit(report(names or [*POLICY_HOLES, *HOLES], lambda name: find(name, seeds)))
