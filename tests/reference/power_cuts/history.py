"""A random job in which one worker, the victim, fails after the last step of a round.

All numbers are small integers, so every mean is exact, also under masks. Each training writes the
number of its attempt into both its update and its state, which shows if the two ever part.
"""

import asyncio
import errno
import os
import random
from collections import Counter
from concurrent.futures import Future
from contextlib import ExitStack, closing
from itertools import product
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np

from fedcore._util.files import slots, sync
from fedcore.client import lifecycle
from fedcore.client.transport.errors import HttpStatusError, TransientError
from fedcore.tasks import Trained
from fedcore.worker.saved_work import state_saver
from tests.reference import harness
from tests.reference.jobs import Faults, Scenario, expand
from tests.reference.power_cuts.disk import VolatileDisk

WORKERS = 5
ROUNDS = 3
VICTIM = 0
UNIT = 60
"""Any number of workers divides it."""
_SCRIPT = """
import fedcore
from fedcore.integrations.scripts.script_side import link
from tests.reference.power_cuts import history

class Memory:
    state = history.initial_state()
    def state_dict(self):
        return self.state
    def load_state_dict(self, state):
        self.state = {name: array.copy() for name, array in state.items()}

index = link.current_job().index
model, memory = history.initial_weights(), Memory()
for epoch in fedcore.epochs(history.ROUNDS, model, memory, samples=100):
    history.current.train(index, model, memory.state)
history.current.final_states[index] = memory.state
"""
current = None
"""The `PowerCutHistory` that is being played."""


def initial_weights():
    attempts = np.zeros((ROUNDS + 1, WORKERS), np.float32)
    return {"w": np.zeros(8, np.float32), "attempts": attempts}


def initial_state():
    # A script keeps an array of this size in a file of its own.
    return {"momentum": np.zeros(5000, np.float32), "attempts": np.zeros(ROUNDS + 1, np.float32)}


def take_step(index, w, momentum):
    """Update the momentum in place, and return the change of ``w``, in units."""
    momentum[:8] = (3 * momentum[:8] + w + index + np.arange(8)) % 7 + 1
    return momentum[:8]


class MomentumTask:
    """Has a client state, and saves a checkpoint in the middle of each training."""

    def __init__(self, context):
        self.context = context
        context.state.update(initial_state())

    def samples(self):
        return 100

    def private_batch_size(self):
        return 100 if self.context.private else 0

    def initial_weights(self, seed):
        return initial_weights()

    def train(self, weights, work):
        index = self.context.index
        process = current.processes[index]
        if not work.checkpoints.restore() and (index, work.round) in current.checkpoints:
            current.problems.append(f"round {work.round} has lost its checkpoint")
        process.spend(index, work.round, 0.5)
        if work.checkpoints.offer(lambda: {"step": np.array(1)}) and not process.killed:
            current.checkpoints.add((index, work.round))
        process.spend(index, work.round, 0.5)
        for _ in work.private or ():
            work.private.noisy_mean(np.zeros(0))
        current.train(index, weights, self.context.state)
        return Trained(weights, 100)

    def finish(self, weights):
        current.final_states[self.context.index] = dict(self.context.state)


class _SlowSaving(Future):
    """Stands in for the thread that saves a state. It runs at a random moment, or when awaited."""

    def __init__(self, save, rng):
        super().__init__()
        self._save, self._rng = save, rng
        self._has_run = False

    def done(self):
        if self._rng.random() < 0.1:
            self.run()
        return super().done()

    def run(self):
        if self._has_run:
            return
        self._has_run = True
        try:
            self.set_result(self._save())
        except Exception as error:  # noqa: BLE001 - the worker gets it from the future
            self.set_exception(error)


class PowerCutHistory:
    """Draws a job and its faults, plays it, and notes what has happened.

    ``kind`` has some of the words ``script``, ``site``, ``masked`` and ``private``.
    """

    def __init__(self, kind, seed, folder):
        self.kind = set(kind.split())
        self._folder = folder
        self._rng = rng = random.Random(f"{kind} {seed}")
        self.needs_all = rng.random() < 0.25
        self.is_late = not self.needs_all and rng.random() < 0.15
        self._round = rng.randint(1, ROUNDS - 1)
        self._failures = rng.choices(["power cut", "kill", "full disk"], [6, 2, 1], k=2)
        del self._failures[rng.randint(1, 2) :]
        self._ticks_left = None
        """Until the victim's next failure. Its requests and syncs count, from its last step on."""
        self._files_after_cut = None
        self._disk = VolatileDisk(folder / f"state-{VICTIM}", rng)
        self.scenario = self._draw_scenario(seed)

        self.processes = {}
        self.attempts = Counter()
        self.checkpoints = set()
        self.sent = set()
        """The workers and rounds for which some bytes of an update have left."""
        self.final_states = {}
        self.problems = []

    @property
    def answers_only_once(self):
        return bool(self.kind & {"site", "private"})

    def _draw_scenario(self, seed):
        rng = self._rng
        options = {
            "rounds": ROUNDS,
            "workers.replicas": WORKERS,
            "quorum.percent": 100 if self.needs_all else 80,
            "task.entrypoint": f"{__name__}:MomentumTask",
            "task.checkpointSeconds": 0.1,
        }
        if self.is_late:
            options["quorum.graceSeconds"] = 3
        if "site" in self.kind:
            options["workers.sites"] = True
        options["security.secureAggregation.mode"] = "required" if "masked" in self.kind else "off"
        if "private" in self.kind:
            options |= {"privacy.unit": "record", "privacy.epsilon": 8.0}
        spec = expand(options)
        if "script" in self.kind:
            del spec["task.entrypoint"]
            spec["task.script.path"] = "train.py"
        # A round waits for a lost worker as long as it usually lasts, and a site needs 16 seconds.
        seconds = 25.0 if "site" in self.kind else 5.0
        slow = dict.fromkeys(product(range(WORKERS), range(1, ROUNDS + 1)), seconds)
        if self.is_late:
            slow[VICTIM, self._round] += rng.uniform(1, 4)
        crashes = {rng.randrange(20, 150)} if rng.random() < 0.2 else set()
        faults = Faults(coordinator_crashes=crashes, slow=slow)
        return Scenario(seed, spec, faults, is_random=True)

    def play(self):
        """Return the job's record."""
        global current  # noqa: PLW0603 - the task and the script find it there
        current = self
        policy = {"datasets": {"all": {"minCount": 1}}, "limits": {"rounds": ROUNDS}}
        if "script" in self.kind:
            policy["approved"] = {"parameters": {"args": ""}}
        syncing = SimpleNamespace(**vars(os) | {"fsync": self._sync, "fdatasync": self._sync})
        saving = SimpleNamespace(ThreadPoolExecutor=self._create_pool, wait=self._await_saving)
        replacements = [
            (lifecycle, "LARGE_UPDATE_BYTES", 0),
            (sync, "os", syncing),
            (slots, "os", syncing),
            (state_saver, "futures", saving),
            (harness, "site_policy", lambda _scenario: policy),
            (harness, "WorkerProcess", _WatchedProcess),
        ]
        with ExitStack() as stack:
            stack.enter_context(closing(self._disk))
            for replacement in replacements:
                stack.enter_context(patch.object(*replacement))
            if "script" not in self.kind:
                return harness.run_job(self.scenario, self._folder)
            from tests.reference.scripts.threads import run_script  # it imports PyTorch

            return run_script(_SCRIPT, self.scenario, self._folder).record

    def train(self, index, weights, state):
        """Take the last step of a training, in place."""
        number = self.processes[index].round
        if self.answers_only_once and (index, number) in self.sent and index == VICTIM:
            self.problems.append(f"round {number} was trained again after its answer had left")
        self.attempts[index, number] += 1
        weights["w"] += UNIT * take_step(index, weights["w"], state["momentum"])
        weights["attempts"][number, index] += UNIT * self.attempts[index, number]
        state["attempts"][number] = self.attempts[index, number]
        if (index, number, self.attempts[index, number]) == (VICTIM, self._round, 1):
            self._plan_failure()

    # -- the victim's failures ---------------------------------------------------------------------

    def _plan_failure(self):
        most_ticks = 24 if self.kind & {"masked", "site"} else 14
        self._ticks_left = self._rng.randrange(most_ticks) if self._failures else None

    def tick(self, *, is_sync=False):
        """Let the victim fail if its time has come.

        A dead process runs on until its next request, but what it writes after a cut is discarded.
        """
        process = self.processes[VICTIM]
        if self._ticks_left is None or process.killed:
            return
        self._ticks_left -= 1
        if self._ticks_left >= 0 or (self._failures[0] == "full disk" and not is_sync):
            return
        failure = self._failures.pop(0)
        self._plan_failure()
        if failure == "full disk":
            self._ticks_left = None  # a worker that cannot store its answer may give another one
            raise OSError(errno.ENOSPC, "No space left on device")
        process.killed = True
        if failure == "power cut":
            self._files_after_cut = self._disk.draw_survivors()
        elif is_sync:
            raise harness.Killed

    def start(self, index, process):
        self.processes[index] = process
        if index == VICTIM and self._files_after_cut is not None:
            self._disk.restart_with(self._files_after_cut)
            self._files_after_cut = None

    def draw_mishap(self):
        """Return what happens to a part of the victim's upload."""
        return self._rng.choices([None, "broken", "damaged"], [8, 1, 1])[0]

    def _sync(self, descriptor):
        path = self._disk.find(descriptor)
        if path is not None:
            self.tick(is_sync=True)
            self._disk.sync(path)
            self.tick()

    # -- the thread that saves ---------------------------------------------------------------------

    def _create_pool(self, *_arguments, **_options):
        savings = []

        def submit(save):
            savings.append(_SlowSaving(save, self._rng))
            return savings[-1]

        def shutdown():
            if savings and not harness.task.process.get().killed:
                savings[-1].run()

        return SimpleNamespace(submit=submit, shutdown=shutdown)

    def _await_saving(self, savings, _timeout):
        if self._rng.random() < 0.3:
            harness.task.process.get().pause(1)
            return SimpleNamespace(not_done=savings)
        savings[0].run()
        return SimpleNamespace(not_done=[])


class _WatchedProcess(harness.WorkerProcess):
    """Lets the history see and disturb a worker's requests."""

    def __init__(self, cluster, options):
        super().__init__(cluster, options)
        self._index = options.index
        current.start(options.index, self)

    @property
    def round(self):
        return self._heartbeat.current.round

    def pause(self, seconds):
        self._await(asyncio.sleep, seconds)

    def _tick(self):
        if self._index == VICTIM:
            current.tick()

    def call(self, method, params, **timeouts):
        self._tick()
        if method == "fedcore.leave":  # its disk was full, and it is restarted
            self.killed = True
        return super().call(method, params, **timeouts)

    def upload_part(self, round_number, base_id, body, session, headers, digest, part):
        self._tick()
        mishap = current.draw_mishap() if self._index == VICTIM else None
        if not self.killed:
            current.sent.add((self._index, round_number))
        if mishap == "broken":
            part = part[: len(part) // 2]
        if mishap == "damaged" and part:
            body = memoryview(bytearray(body))
            body[part[-1]] ^= 1
        try:
            reply = super().upload_part(round_number, base_id, body, session, headers, digest, part)
        except HttpStatusError as error:
            if error.status != 503:
                raise
            raise TransientError(str(error), answered=True) from error
        self._tick()
        if mishap == "broken":
            raise TransientError("connection reset")
        return reply
