"""Run code that a site does not trust in a child of the worker (docs/explanation/sandbox.md).

- `start` decides what the code sees.
- `task` is the worker's stand-in for the task, and `child` runs the real one.
- `messages` and `channel` are all that passes between the two.
- `process` starts and watches the child, `bubblewrap` confines it, and `limits` measures it.
- `keyrings` closes what bubblewrap leaves open, and `model_caches` finds pretrained models.
- `remedies` says what to change if the sandbox does not start.
- `launcher` starts the child on another machine.
"""
