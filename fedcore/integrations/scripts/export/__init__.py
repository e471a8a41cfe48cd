"""``fedcore export``: `run` a script only to save a finished model, and `check` it meanwhile."""
