"""What a site computes in a round, in NumPy. A model is a vector: three weights, then the bias."""

import math

import numpy as np

from fedcore.tasks.batches import Batches, StepBatches
from tests.reference.local_round.ways import BATCH_SIZE, RATE, OwnSampler, rows


class PlainSite:
    """Trains only in the rounds whose updates have counted, so it never has to go back."""

    def __init__(self, index, recipe, spec):
        self._recipe = recipe
        self._spec = spec
        self._inputs, self._targets = rows(index)
        self.samples = len(self._inputs)
        numbers = np.arange(self.samples)
        self._batches = np.split(numbers, numbers[BATCH_SIZE::BATCH_SIZE])
        self._sampler = OwnSampler(self.samples)
        self._steps_per_epoch = math.ceil(len(self._batches) / recipe.accumulation)
        self._steps = spec.get("workload.steps")
        self._epochs = spec.get("workload.epochs", 1)
        self._round_steps = self._steps or self._epochs * self._steps_per_epoch

        self._next_batch = 0
        self._epochs_done = 0
        self._schedule_step = 0
        self._task_state = {}
        self._velocity = np.zeros(4)
        self._control = np.zeros(4)
        self._generation = 0

    def train(self, order, fraction):
        """Return the model after this fraction of a round, and the change of the control."""
        if order.generation != self._generation:
            self._generation = order.generation
            self._control = np.zeros(4)
        correction = 0 if order.control is None else order.control - self._control

        model = order.model.copy()
        rate_sum = 0.0
        for batches in self._plan_steps(order, fraction):
            # Only Hugging Face divides a short last step by its own number of batches.
            is_exact = self._recipe.way == "transformers"
            divisor = len(batches) if is_exact else self._recipe.accumulation
            gradient = sum(self._gradient(model, batch) for batch in batches) / divisor
            gradient += self._spec.get("workload.proximalMu", 0) * (model - order.model)
            self._velocity = self._recipe.momentum * self._velocity + gradient + correction
            progress = self._schedule_step / (self._spec["rounds"] * self._round_steps)
            rate = RATE * (1 - self._recipe.decays * progress)
            model -= rate * self._velocity
            rate_sum += rate
            self._schedule_step += 1

        if order.control is None:
            return model, None
        change = (order.model - model) / rate_sum - order.control
        self._control += change
        return model, change

    def _gradient(self, model, batch):
        inputs = np.column_stack([self._inputs[batch], np.ones(len(batch))])
        errors = inputs @ model - self._targets[batch, 0]
        return 2 * errors @ inputs / len(batch)

    def _plan_steps(self, order, fraction):
        """Yield the batches of each step, and move the schedule past the work that is left out."""
        if self._recipe.way == "task":
            return self._steps_of_task(order, fraction)
        if self._steps is not None:
            return self._steps_by_steps(round(fraction * self._steps))
        return self._steps_by_epochs(round(fraction * self._epochs * len(self._batches)))

    def _steps_of_task(self, order, fraction):
        """A `TorchTask` shuffles, and its schedule follows the job's rounds."""
        self._schedule_step = (order.round - 1) * self._round_steps
        steps = round(fraction * self._round_steps)
        if self._steps is None:
            batches = list(Batches(self.samples, BATCH_SIZE, self._epochs, order.seed))
        else:
            series = StepBatches(self.samples, BATCH_SIZE, steps, order.seed, self._task_state)
            batches = list(series)
            series.save_position(steps)
        return [[batch] for batch in batches[:steps]]

    def _begin_pass(self):
        """Shuffled data has a new order in each pass, and so always begins with its first batch."""
        if self._recipe.has_own_sampler:
            order = np.array(list(self._sampler))
            self._batches = np.split(order, range(BATCH_SIZE, self.samples, BATCH_SIZE))
            self._next_batch = 0

    def _steps_by_steps(self, steps):
        """The data goes on where it was."""
        for _ in range(steps):
            if not self._next_batch:
                self._begin_pass()
            batches = self._batches[self._next_batch :][: self._recipe.accumulation]
            self._next_batch = (self._next_batch + len(batches)) % len(self._batches)
            yield batches
        self._schedule_step += self._steps - steps

    def _steps_by_epochs(self, batches_left):
        """An epoch begins where the last one was cut short, and wraps around."""
        accumulation = self._recipe.accumulation
        epochs_begun = 0
        while batches_left:
            epochs_begun += 1
            self._begin_pass()
            rotated = self._batches[self._next_batch :] + self._batches[: self._next_batch]
            trained = rotated[:batches_left]
            batches_left -= len(trained)
            self._next_batch = (self._next_batch + len(trained)) % len(rotated)
            first_step = self._schedule_step
            for start in range(0, len(trained), accumulation):
                yield trained[start : start + accumulation]

            # Nothing shows whether a script would have stepped with a short group of batches.
            is_estimated = self._recipe.way == "script" and len(trained) < len(rotated)
            steps = len(rotated) // accumulation if is_estimated else self._steps_per_epoch
            self._schedule_step = first_step + steps

        # Each epoch that is left out has as many steps as the earlier ones on average.
        self._epochs_done += self._epochs
        reached = self._epochs_done - self._epochs + epochs_begun
        self._schedule_step = round(self._schedule_step * self._epochs_done / reached)
