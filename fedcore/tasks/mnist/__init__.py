"""The demo task: handwritten digits, divided among the workers.

Its entrypoints are ``fedcore.tasks.mnist:task``, a small convolutional network in PyTorch, and
``fedcore.tasks.mnist:numpy_task``, a multilayer perceptron that needs only numpy. `load_mnist`
returns the images, for tasks of your own.

Both take these parameters:

- ``learningRate``: 0.05 by default, or 0.1 with numpy.
- ``momentum``: at least 0 and below 1; 0.5 by default, or 0.9 with numpy.
- ``batchSize``: 32 by default.
- ``partition``: ``random``, the default, ``iid``, ``dirichlet(ALPHA)`` or ``shards(K)``; see
  `fedcore.tasks.parse_partition`.
- ``dataset``: ``shipped``, the default, or ``full``.
- ``images``: the number of training images in the whole job; all by default.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.tasks.mnist.dataset import load_mnist
from fedcore.tasks.mnist.mlp import numpy_task

__all__ = ["load_mnist", "numpy_task", "task"]

if TYPE_CHECKING:
    from fedcore.tasks.mnist.cnn import task
else:

    def __getattr__(name: str) -> Any:
        """Import PyTorch only when its task is used: it is slow to import, and may be missing."""
        if name == "task":
            from fedcore.tasks.mnist.cnn import task

            return task
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
