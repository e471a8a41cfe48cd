"""Train the `TorchTask` of many simulated clients as one batch (``simulation.batched``).

Needs PyTorch 2.1 or later.

`trainer` forms the batches, and `training` trains one: the clients' tensors are stacked along a new
first axis, `network` maps the module over it, and `optimizers` updates the stacks. `signature`
decides which clients compute the same function.
"""
