"""Training scripts that keep their own loop (``spec.task.script``).

A script runs as a child process of its worker. `task` is the worker's side. `main` starts the
script, and `loop` carries out the worker's commands inside it, for `epochs`, `sync` and `trainers`.
Weights and large client state pass between them in `files`. `export` runs a script only to save a
finished model. See docs/guides/scripts.md.
"""
