"""The public API for writing strategies: the server's side of a federated algorithm.

See docs/guides/strategies.md.

``spec.strategy.entrypoint`` names a subclass of `Strategy`, or any callable that takes a
`StrategyContext` and returns one.

- `Strategy`: base class with the methods ``start``, ``request`` and ``update``
- `Request`: what the clients do in a round, and how their replies are reduced
- `Replies`: the reduced replies
- `Done`: ends the job with a result
- `StrategyContext`: parameters, and where to put metrics and result files
- `StrategyError`: ends the job with a message for the user
- `FedAvg`: federated averaging, to subclass or to use in a chain
- `Scaffold`: SCAFFOLD, for a `fedcore.tasks.TorchTask` with plain SGD
- `chain`: runs strategies in sequence
- `run_in_process`: runs a strategy with a list of tasks, for its unit tests
"""

from fedcore.strategy.errors import StrategyError
from fedcore.strategy.in_process import run_in_process
from fedcore.strategy.library import FedAvg, chain
from fedcore.strategy.scaffold import Scaffold
from fedcore.strategy.strategy import Done, Replies, Request, Strategy, StrategyContext

__all__ = [
    "Done",
    "FedAvg",
    "Replies",
    "Request",
    "Scaffold",
    "Strategy",
    "StrategyContext",
    "StrategyError",
    "chain",
    "run_in_process",
]
