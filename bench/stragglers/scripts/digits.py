"""The sites of ``sites.py`` as a training script with one loop over epochs and one over batches."""

import sys
import time

import numpy as np
import sites

import fedcore
from fedcore.tasks import Batches, Context

scenario, epoch_seconds, index, seed = sys.argv[1:]
parameters = {"scenario": scenario, "epochSeconds": epoch_seconds}
site = sites.task(Context(int(index), 0, int(seed), parameters))
weights = site.initial_weights(int(seed))
generator = np.random.default_rng([int(seed), int(index)])

for _epoch in fedcore.epochs(
    20, weights, generator, samples=site.samples(), evaluate=site.evaluate
):
    moments = site.new_moments(weights)
    began = time.monotonic()
    shuffled = list(Batches(site.samples(), sites.BATCH_SIZE, 1, int(generator.integers(2**31))))
    for step, rows in enumerate(fedcore.batches(shuffled), 1):
        site.take_step(weights, moments, rows, step, began)
