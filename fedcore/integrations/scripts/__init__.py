"""Training scripts that keep their own loop (``spec.task.script``).

A script runs as a child process of its worker, so the code has a `worker_side` and a `script_side`.
The modules beside these folders serve both, such as the `messages` and `files` that pass between
them. `trainers` adapts the frameworks that run the loop themselves, and `checks` watches for common
mistakes. `export` runs a script only to save a finished model. See docs/guides/scripts.md.
"""
