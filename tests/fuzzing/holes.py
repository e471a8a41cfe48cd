"""Measure how much the fuzzing coordinator detects: ``python -m tests.fuzzing.holes`` opens former holes again, one at a time.

Where the code around a hole has changed, the hole is opened in the form that it would take today.
"""

import sys

from tests.support.mutations import report, run_mutated

HISTORIES = range(10_000)
_CLIENT = "privacy/secure_aggregation/client.py"
HOLES = {
    "a trained model is uploaded as the initial weights": [(_CLIENT, "if model is None and self._has_trained:", "if False:")],
    "the other sites get other terms": [("protocol/messages.py", "if name not in _UNSIGNED}", "if False}")],
    "a second update gets the masks of the first": [
        (
            "worker/worker.py",
            "and order.kind is not TaskKind.EVALUATE:\n",
            "and order.kind is not TaskKind.EVALUATE:\n"
            "            if contribution.sealed is not None:\n"
            "                self._protection._sealed = (order.round, order.base.id), contribution.report, contribution.sealed\n",
        )
    ],
    "the other sites train for no epochs": [(_CLIENT, "not lowest <= order.work.epochs <= highest", "False")],
    "simulated clients bypass secure aggregation": [
        ("worker/assembly.py", "SIMULATION: welcome.client_sums is not None", "SIMULATION: False")
    ],
    "a rejection quotes a value": [
        ("privacy/secure_aggregation/encoding.py", "has a value that changes by more", "changes by {largest}, which is more"),
        ("worker/worker.py", '"declined": declined, "detail": ""', '"declined": declined'),
    ],
    "a model is reused without one site": [("privacy/secure_aggregation/member.py", "{UPDATES: included}", "{}")],
    "a model is reused with other epochs for one site": [(_CLIENT, "self._history.epochs(self._model_sha256) or ", "")],
}
"""For each hole: the file, the correct text and its replacement, once or several times."""
_FIRST_LEAK = f"""
from tests.fuzzing.coordinator import play_quietly
for seed in {HISTORIES}:
    if leak := play_quietly(seed).find_leak():
        print(f"seed {{seed}}: {{leak}}")
        break
"""


def find(hole):
    """Return the first leak that the fuzzing coordinator finds with this hole, or an empty string."""
    return run_mutated(HOLES[hole], _FIRST_LEAK).strip()


if __name__ == "__main__":
    sys.exit(report(HOLES, find))
