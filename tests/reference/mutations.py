"""Measure how much the random jobs detect: ``python -m tests.reference.mutations`` puts former bugs
back, one at a time.

Each bug goes into a temporary copy of the package, and random jobs run until one of them differs
from the reference. Store such a job in regressions.py, so that CI keeps finding the bug.
"""

import sys

from tests.support.mutations import report, run_mutated

MUTATIONS = {
    "evaluate changes the weights that train receives": (
        "client/task_runner.py",
        "file.use_copy(evaluate)",
        "evaluate(file.tensors())",
    ),
    "tensors arrive in the order of the file": (
        "aggregation/tensors/weights_file.py",
        "self._array(self._layout.tensor(name)) for name in self._layout.names}",
        (
            "self._array(self._layout.tensor(name)) for name in (tensor.name for tensor in "
            "self._layout.tensors)}"
        ),
    ),
    "a rejected update leaves its client state behind": (
        "client/lifecycle.py",
        "discard_after(last_counted(order), has_state=bool(order.has_state))",
        "discard_after(order.round)",
    ),
    "a restarted task draws another data split": ("client/task_runner.py", ", seeding:", ":"),
    "a start file loses the roles of the task": (
        "coordinator/input_files.py",
        "    if task.roles is not None and (task.roles or start.roles):",
        "    if False:",
    ),
    "a simulation process evaluates only if its first client does": (
        "simulation/runner.py",
        "first.tasks | {OrderKind.EVALUATE}",
        "first.tasks",
    ),
    "an empty simulated client ends its process": (
        "simulation/runner.py",
        "except EmptyClientError:",
        "except ():",
    ),
    "a metric that has failed at one client is the mean of the others": (
        "metrics/pooling.py",
        "failed.update(part.failed)",
        "pass",
    ),
    "simulated clients lose their personal layers": (
        "simulation/runner.py",
        "        self._trained_round = order.round\n",
        "        self._trained_round = order.round\n"
        "        for index in self._indexes:\n"
        '            StateStore(self._folder / f"client-{index}").discard_after(0)\n',
    ),
    "a restarted site masks its stored update with its sample count": (
        "worker/pipeline.py",
        "self._upload.weight(stored.report)",
        "stored.report.samples",
    ),
    "a restarted coordinator waits only for workers that ask for an order": (
        "engine/training.py",
        "        usable = self._count_usable()\n        if usable >= state.required:\n",
        "        for participant in current.participants.values():\n"
        "            if participant.is_order_repeated:\n"
        "                participant.waited_for = participant.sent_at is not None\n"
        "        usable = self._count_usable()\n        if usable >= state.required:\n",
    ),
    "the summary counts an update again when its round is repeated": (
        "runs/state.py",
        "        self._updates_by_round[event.round] = Counter()\n",
        "        self._turned_away += self._updates_by_round.get(event.round, Counter())\n"
        "        self._updates_by_round[event.round] = Counter()\n",
    ),
    "the final evaluation does not wait for a worker that was killed": (
        "engine/final_orders.py",
        "        if self._may_answer(index):\n",
        "        worker = state.members.at(index)\n"
        "        if self._kind is OrderKind.FINISH or (worker and worker.preparing):\n",
    ),
    "the last masked sum counts on metrics that have died with their process": (
        "engine/final_orders.py",
        "        self._forget_lost_metrics()\n",
        "",
    ),
}
"""For each bug: the file, the correct text, and its replacement."""
STORED_JOBS = "regressions.REVEALING"
RANDOM_JOBS = "map(jobs.draw, jobs.LONG_RUN[:1000])"
_FIRST_DIFFERENCE = """
from tests.reference import compare, jobs, regressions
for scenario in {scenarios}:
    try:
        compare.check_quietly(scenario)
    except AssertionError as error:
        print(f"seed {{scenario.seed}}: {{' '.join(str(error).split())[:100]}}")
        break
"""


def find(replacement, scenarios):
    """Return the first difference that `STORED_JOBS` or `RANDOM_JOBS` show after a replacement, or
    an empty string.
    """
    return run_mutated([replacement], _FIRST_DIFFERENCE.format(scenarios=scenarios))


if __name__ == "__main__":
    sys.exit(report(MUTATIONS, lambda bug: find(MUTATIONS[bug], RANDOM_JOBS).strip()))
