"""A client: one instance of the user's task, with its data and its state.

This package turns an order into an update, and knows nothing about the network. A worker runs one
client and a simulation runs many, through the same code.

Read `lifecycle` first. It calls `task_runner`, which runs the user's code, and `state`, which keeps
the client's state between rounds.

The subpackage `transport` is the HTTP client with which workers and sites reach a coordinator.
"""
