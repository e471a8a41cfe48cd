"""What ``helm test`` and its task, `fedcore.tasks.acceptance`, agree on."""

ENTRYPOINT = "fedcore.tasks.acceptance:AcceptanceTask"
ROUNDS = 3
HELD_ROUND = 2
HELD_WORKER = 1
"""In its first attempt, this worker never finishes `HELD_ROUND`."""
SAMPLES = (1, 3)
STEPS = (4.0, 8.0)
"""What each worker adds to the model in a round. Weighted by `SAMPLES`, their mean is 7."""
WORKERS = len(SAMPLES)
METRIC = "total"
FINAL_VALUE = 7.0 * ROUNDS
