from __future__ import annotations

import asyncio
import threading

import pytest

from fedcore.coordinator.api import Api
from fedcore.coordinator.errors import BodyRefusedError
from support.limits import HANG_SECONDS


class SlowUpload:
    """Takes a body, or refuses it, when the test allows it."""

    def __init__(self, *, refuse):
        self.refuse = refuse
        self.writing = threading.Event()
        self.go_on = threading.Event()

    def write(self, piece):
        self.writing.set()
        assert self.go_on.wait(HANG_SECONDS)
        if self.refuse:
            raise BodyRefusedError


@pytest.mark.parametrize("refuse", [False, True])
def test_inline_body_whose_sender_disconnects_is_discarded_when_the_thread_has_written_it(
    monkeypatch, refuse
):
    async def disconnect():
        incoming, api, discarded = SlowUpload(refuse=refuse), Api(None, ""), asyncio.Queue()

        async def admit_upload(*_):
            return incoming

        monkeypatch.setattr(api, "admit_upload", admit_upload)
        monkeypatch.setattr(api, "discard_upload", discarded.put_nowait)
        call = asyncio.create_task(api._take_inline("s", 1, "base", b"weights"))
        await asyncio.to_thread(incoming.writing.wait, 10)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert discarded.empty()
        incoming.go_on.set()
        assert await asyncio.wait_for(discarded.get(), HANG_SECONDS) is incoming

    asyncio.run(disconnect())
