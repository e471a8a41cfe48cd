"""The coordinator's machine loses power during a round, and with it its unsynced writes.

Uploads also break off, arrive damaged or come late. The job must still compute the same bytes.
"""

import os
import random
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from fedcore.coordinator.storage.spool import IncomingUpload, Spool
from fedcore.engine.state import Stage
from support.markers import long_except
from tests.reference import harness, task
from tests.reference.compare import assert_same_tensors, check
from tests.reference.jobs import Faults, Scenario, expand
from tests.reference.power_cuts.disk import VolatileDisk

_MASKED = {"security.secureAggregation.mode": "required", "transport.exactBytes": 400}
_COMPRESSED = {"transport.compression": True}
KINDS = {
    "plain": {},
    "compressed": _COMPRESSED,
    "compressed and clipped": _COMPRESSED | {"aggregation.clipNorm": 0.4},
    "masked": _MASKED,
    "masked and compressed": _MASKED | _COMPRESSED,
}
_ROUND_STAGES = {Stage.OPEN, Stage.SUMMING, Stage.CLOSING}


class Outages:
    """Cuts the coordinator's power at some *moments*, and damages some uploads.

    Each request and each sync during a round is a moment. Moments and uploads count from 0.
    """

    def __init__(self, seed, cuts=(), damaged_uploads=()):
        self.rounds = []
        """The round of each moment so far."""
        self.with_stored_sum = []
        """The moments at which a masked sum was waiting to be opened."""
        self.uploads = 0
        self._generator = random.Random(seed)
        self._cuts = cuts
        self._damaged_uploads = damaged_uploads
        self._server = self._disk = self._survivors = None

    def check(self, scenario):
        """Compare a job with the reference model, and return its record."""
        run = harness.Cluster.run
        request = harness.Cluster.request
        kill = harness.Server.kill
        write = IncomingUpload.write

        async def run_on_volatile_disk(cluster):
            self._server = cluster.coordinator
            self._disk = VolatileDisk(cluster._options.run_dir, self._generator)
            syncs = {"fsync": self._sync, "fdatasync": self._sync}
            with closing(self._disk), patch.multiple(os, **syncs):
                await run(cluster)

        async def request_at_a_moment(*arguments, **options):
            self._pass_moment()
            return await request(*arguments, **options)

        def kill_and_lose_writes(server):
            kill(server)
            if self._survivors is not None:
                self._disk.restart_with(self._survivors)
                self._survivors = None

        def write_with_damage(incoming, piece):
            write(incoming, self._damage(incoming, piece))

        with ExitStack() as stack:
            cluster = {"run": run_on_volatile_disk, "request": request_at_a_moment}
            stack.enter_context(patch.multiple(harness.Cluster, **cluster))
            stack.enter_context(patch.object(harness.Server, "kill", kill_and_lose_writes))
            stack.enter_context(patch.object(IncomingUpload, "write", write_with_damage))
            in_files = partial(Spool, memory_bytes=0)
            stack.enter_context(patch("fedcore.coordinator.start_or_resume.Spool", in_files))
            return check(scenario)

    def _sync(self, descriptor):
        is_worker = task.process.get() is not None
        path = None if is_worker else self._disk.find(descriptor)
        if path is not None:
            self._pass_moment()
            self._disk.sync(path)

    def _pass_moment(self):
        api = self._server.api
        if api is None or self._survivors is not None:
            return
        engine = api._runtime.engine
        if engine.version is None or engine.stage not in _ROUND_STAGES:
            return
        if len(self.rounds) in self._cuts:
            # The coordinator ends before time passes. What it writes until then is discarded.
            self._survivors = self._disk.draw_survivors()
            self._server.crash.set()
        if engine.stage is Stage.SUMMING and engine.state.exchange.sum.held:
            self.with_stored_sum.append(len(self.rounds))
        self.rounds.append(engine.current_round)

    def _damage(self, incoming, piece):
        """Return a piece, or a copy with a change that only the checksum reveals."""
        is_last = piece.nbytes and incoming.received + piece.nbytes == incoming.size_bytes
        if not is_last:
            return piece
        self.uploads += 1
        if self.uploads - 1 not in self._damaged_uploads:
            return piece
        damaged = bytearray(piece)
        damaged[-1] ^= 1
        return memoryview(damaged)


def make_scenario(seed, options):
    """With an odd seed, the early updates go into running sums, which are partly in a file."""
    spec = expand({"workload.policy": "fixed"} | options)
    spec["task.parameters"] = {"traits": "buffers dtypes large personal", "odd": ""}
    return Scenario(seed, spec, Faults())


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(range(60), [1]))
@pytest.mark.parametrize("kind", long_except(KINDS, ["compressed", "masked"]))
def test_random_outages_give_the_bytes_of_the_undisturbed_job(kind, seed):
    generator = random.Random(f"{kind}:{seed}")
    options = KINDS[kind] | {"workers.replicas": generator.choice([4, 6])}
    if generator.random() < 0.5:
        options["aggregation.serverOptimizer"] = "fedavgm"
    # Without this, the others wait for the slow worker.
    may_miss_round = generator.random() < 0.3
    if may_miss_round:
        options |= {"quorum.percent": 75, "quorum.graceSeconds": 5}
    scenario = make_scenario(seed, options)
    calm = Outages(seed)
    undisturbed = calm.check(scenario)

    moments = range(len(calm.rounds))
    faults = Faults(
        lost_requests=set(generator.sample(moments, 5)),  # an upload among them breaks off
        slow={(generator.randrange(4), generator.randint(1, 3)): 12.0},
    )
    outages = Outages(
        seed,
        cuts=generator.sample(moments, 2),
        damaged_uploads=generator.sample(range(calm.uploads), 2),
    )
    record = outages.check(replace(scenario, faults=faults))
    assert record.coordinator_restarts > 0
    if not may_miss_round:
        assert_same_tensors(record.model, undisturbed.model, "the final model")


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 1], ids=["one pass", "running sums"])
def test_a_masked_round_survives_a_power_cut_at_each_of_its_moments(seed):
    scenario = make_scenario(seed, _MASKED)
    calm = Outages(seed)
    undisturbed = calm.check(scenario)
    moments = [moment for moment, number in enumerate(calm.rounds) if number == 2]
    assert set(moments) & set(calm.with_stored_sum)
    for moment in moments:
        record = Outages(moment, cuts=[moment]).check(scenario)
        assert record.coordinator_restarts == 1
        assert_same_tensors(record.model, undisturbed.model, f"the model after cut {moment}")


@pytest.mark.long
def test_the_stored_sums_of_two_groups_with_dropouts_survive_a_power_cut():
    options = {"workers.replicas": 33, "rounds": 1, "quorum.percent": 75, "quorum.graceSeconds": 5}
    scenario = make_scenario(1, _MASKED | options)
    scenario.spec["task.parameters"]["traits"] = "buffers dtypes large"
    # Without any fault of its own, the reference model expects all updates to count.
    scenario.faults.lost_replies.add(50)
    # After the initial weights and 30 updates, no upload arrives intact.
    damaged_uploads = range(31, 10_000)
    calm = Outages(0, damaged_uploads=damaged_uploads)
    undisturbed = calm.check(scenario)
    assert [len(members) for members in undisturbed.cohorts[1]] == [17, 16]
    closed = next(event for event in undisturbed.events if event["event"] == "round_closed")
    assert closed["accepted"] == 30

    record = Outages(0, [calm.with_stored_sum[5]], damaged_uploads).check(scenario)
    assert record.coordinator_restarts == 1
    assert_same_tensors(record.model, undisturbed.model, "the final model")
