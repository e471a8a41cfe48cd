"""The demo task: handwritten digits, divided among the workers.

Its entrypoints are ``fedcore.tasks.mnist:task``, a small convolutional network in PyTorch, and ``fedcore.tasks.mnist:numpy_task``, a
multilayer perceptron that needs only numpy. `load_mnist` returns the images, for tasks of your own.

============ ================================= ==========================================
parameter    values                            default
============ ================================= ==========================================
learningRate above 0                           0.05; with numpy, 0.1
momentum     at least 0, below 1               0.5; with numpy, 0.9
batchSize    at least 1                        32
proximalMu   at least 0                        0: FedAvg; above 0: FedProx
partition    random | iid | dirichlet(ALPHA)   random, see `fedcore.tasks.parse_partition`
             | shards(K)
dataset      shipped | full                    shipped
images       training images in the whole job  all images of the dataset
============ ================================= ==========================================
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
        """Import PyTorch only when its task is used: that takes seconds, and it may not be installed."""
        if name == "task":
            from fedcore.tasks.mnist.cnn import task

            return task
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
