"""What the operator asks kopf to watch."""

import asyncio

import kopf
import pytest
from kopf._core.actions.invocation import invoke

from fedcore_operator.runtime.watches import Watches


def registry(problem=None):
    return Watches(None, None, None, print, print, lambda: problem).registry()


def test_no_watch_depends_on_a_crd_of_others():
    groups = {selector.group for selector in registry()._watching.get_all_selectors()}
    assert groups == {"", "fedcore.dev", "networking.k8s.io", "policy"}


def test_the_probe_fails_at_once_if_the_process_has_to_be_restarted():
    handlers = registry("a watch is stuck")._activities.get_all_handlers()
    (probe,) = (handler for handler in handlers if handler.id == "healthy")
    with pytest.raises(kopf.PermanentError, match="a watch is stuck"):
        asyncio.run(invoke(probe.fn))
