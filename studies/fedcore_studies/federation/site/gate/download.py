"""Download the final model of a job that has ended.

A request holds only the site's token, the worker's slot and a part's number.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import xxhash
from tenacity import (
    Retrying,
    retry_if_exception,
    stop_after_delay,
    stop_when_event_set,
    wait_exponential,
)
from tenacity.nap import sleep_using_event

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, after_fault
from fedcore.client.transport.errors import HttpStatusError, TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import HUB_PATH, FaultCode
from fedcore_studies.federation import final_model
from fedcore_studies.federation.site.identity import prove_identity

if TYPE_CHECKING:
    from threading import Event

    from fedcore.client.options import WorkerOptions


def download_final_model(
    options: WorkerOptions, stopping: Event
) -> tuple[final_model.FinishTerms, bytearray]:
    """Return the terms of a site's worker and the model's file, after verifying both.

    Outages are retried until ``stopping`` is set.

    Raises
    ------
    WorkerExitError
        The server cannot be reached, refuses the site, or sends a damaged model.
    """
    client = HttpClient(options.coordinator + HUB_PATH, options.ca_file)
    retrying = Retrying(
        retry=retry_if_exception(_is_outage),
        wait=wait_exponential(multiplier=0.1, max=5.0),
        stop=stop_after_delay(options.unreachable_seconds) | stop_when_event_set(stopping),
        sleep=sleep_using_event(stopping),
        reraise=True,
    )
    try:
        # The terms come with the first part, and give the model's size.
        terms, data = retrying(_download_part, client, options, 0)
        file = bytearray(data)
        for part in range(1, math.ceil(terms.base.bytes / final_model.PART_BYTES)):
            _, data = retrying(_download_part, client, options, part)
            file += data
    except RpcFaultError as fault:
        raise WorkerExitError(after_fault(fault)) from fault
    except (TransientError, HttpStatusError) as error:
        if stopping.is_set():
            raise WorkerExitError(ExitStatus(ExitReason.LEFT, "asked to stop")) from error
        raise WorkerExitError(
            ExitStatus(ExitReason.UNREACHABLE, f"no answer from {options.coordinator}: {error}")
        ) from error
    except ValueError as error:
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, str(error))) from None
    finally:
        client.disconnect()
    if xxhash.xxh3_128_hexdigest(file) != terms.base.id:
        message = (
            "the final model does not match its checksum; ask the organizer to restore it from a "
            "backup"
        )
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))
    return terms, file


def _download_part(
    client: HttpClient, options: WorkerOptions, part: int
) -> tuple[final_model.FinishTerms, bytes]:
    assert options.site_key is not None
    assert options.index is not None
    token = prove_identity(client, options.site_key, options.site, 0, 0, options.coordinator_key)
    max_bytes = 2 * final_model.PART_BYTES + 2**20  # leaves room for base64 and the terms
    answer = client.call("fedcore.model", (token, options.index, part), max_bytes=max_bytes)
    return final_model.read_part(options.coordinator_key, token, options.index, part, answer)


def _is_outage(error: BaseException) -> bool:
    """Return whether a call may succeed later.

    A gateway answers with its own errors while the coordinator starts.
    """
    if isinstance(error, RpcFaultError):
        return error.code == FaultCode.BUSY
    return isinstance(error, TransientError | HttpStatusError)
