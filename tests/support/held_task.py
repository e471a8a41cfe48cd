"""Holds back the updates of another task from a round on, so that a job cannot end before a test
has done what it wants to.
"""

from __future__ import annotations

import pkgutil
import time
from dataclasses import replace
from pathlib import Path


class Held:
    """The task of the parameter ``held``.

    From round ``heldFrom`` on, it waits for a file ``released`` beside this one, or in /tmp.
    """

    def __init__(self, context):
        others = dict(context.parameters)
        create, self._first = pkgutil.resolve_name(others.pop("held")), int(others.pop("heldFrom"))
        self._inner = create(replace(context, parameters=others))

    def __getattr__(self, name):
        return getattr(self._inner, name)

    def train(self, weights, work):
        trained = self._inner.train(weights, work)
        files = (Path(__file__).with_name("released"), Path("/tmp/released"))
        while work.round >= self._first and not any(file.exists() for file in files):
            time.sleep(0.1)
        return trained
