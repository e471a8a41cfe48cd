"""The list of codecs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.aggregation.codecs.codec import PLAIN
from fedcore.aggregation.codecs.quantization import Quantization

if TYPE_CHECKING:
    from fedcore.aggregation.codecs.codec import Codec

COMPRESSING: dict[str, Codec] = {
    codec.name: codec for codec in (Quantization("bfloat16"), Quantization("int8"))
}
"""The codecs that the coordinator decodes, by name. A worker that does not implement one may send
plain weights instead."""

CODEC_OPTIONS = [codec.option for codec in (PLAIN, *COMPRESSING.values())]
"""What these values of ``transport.upload`` need. The others belong to secure aggregation."""


def make_codec(compression: str | None) -> Codec:
    """Return the codec of a job with this compression, or with none."""
    return PLAIN if compression is None else COMPRESSING[compression]
