"""Run a Flower app unchanged: its ClientApp as a task, and its ServerApp as a strategy.

See docs/guides/flower.md.

Read `job` first, which derives a FedCore job from the app. `node` runs the ClientApp, and
`server_app` the ServerApp.

`detection`, `project` and `job` work without Flower. The other modules import it, and are imported
only by the processes that run the app.
"""
