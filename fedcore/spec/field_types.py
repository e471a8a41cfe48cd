"""Types and limits that several sections of the job share."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

WEEK_SECONDS = 604_800
YEAR_SECONDS = 31_536_000
MAX_SEED = 2**31 - 1
MAX_JOB_NAME_LENGTH = 45
JOB_NAME = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"
_PUBLIC_KEY = r"^ed25519:[A-Za-z0-9+/]{43}=$"


def _check_job_name(value: str) -> str:
    if not re.fullmatch(JOB_NAME, value) or value.endswith("\n"):
        raise ValueError(
            f'invalid job name "{value}"; allowed: up to 45 lowercase letters, digits and "-", '
            'starting with a letter and not ending with "-"'
        )
    return value


def _check_public_key(value: str) -> str:
    if not re.fullmatch(_PUBLIC_KEY, value):
        raise ValueError(
            f'"{value}" is not a public key; '
            "allowed: the key in a site's reply, such as ed25519:...="
        )
    return value


Name = Annotated[str, Field(min_length=1, max_length=64)]
Image = Annotated[str, Field(min_length=1, max_length=512)]
ObjectName = Annotated[str, Field(min_length=1, max_length=253)]
JobName = Annotated[
    str,
    Field(max_length=MAX_JOB_NAME_LENGTH, json_schema_extra={"pattern": JOB_NAME}),
    AfterValidator(_check_job_name),
]
"""The name of a job or a site. A label has at most 63 characters, and pods add "-coordinator-" and
an attempt of up to five digits."""
PublicKey = Annotated[
    str,
    Field(max_length=52, json_schema_extra={"pattern": _PUBLIC_KEY}),
    AfterValidator(_check_public_key),
]
ServerOptimizerName = Literal["fedavgm", "nesterov", "fedadagrad", "fedadam", "fedyogi"]
