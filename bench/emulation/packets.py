"""Read and cut the packets of a tun device: a virtio header, then IPv4 without options, then TCP.

With segmentation offload, one packet holds up to 64 KiB, which a real wire would carry as many
segments. That saves the emulation most of its CPU time, but a loss must hit a single segment.
"""

from __future__ import annotations

import itertools
import math
import struct
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random

SEGMENT_PAYLOAD_BYTES = 1448
SEGMENT_HEADER_BYTES = 52
MAX_PACKET_BYTES = 66_000

# The offsets of the headers, and of their fields.
_OFFLOAD_TYPE = 1
_OFFLOAD_SEGMENT_BYTES = 4
_IP = 10
_IP_LENGTH = _IP + 2
_IP_PROTOCOL = _IP + 9
_IP_CHECKSUM = _IP + 10
_IP_SOURCE = _IP + 12
_IP_DESTINATION = _IP + 16
_TCP = _IP + 20
_TCP_SEQUENCE = _TCP + 4
_TCP_HEADER_WORDS = _TCP + 12
_TCP_FLAGS = _TCP + 13

_ADDRESS_BYTES = 4
_IPV4_WITHOUT_OPTIONS = 0x45
_PROTOCOL_TCP = 6
_FIN = 0x01


def is_tcp(packet: bytes) -> bool:
    return packet[_IP] == _IPV4_WITHOUT_OPTIONS and packet[_IP_PROTOCOL] == _PROTOCOL_TCP


def source_of(packet: bytes) -> bytes:
    return packet[_IP_SOURCE : _IP_SOURCE + _ADDRESS_BYTES]


def destination_of(packet: bytes) -> bytes:
    return packet[_IP_DESTINATION : _IP_DESTINATION + _ADDRESS_BYTES]


def bytes_on_wire(packet: bytes) -> int:
    """Return the size of a packet if each of its segments had headers of its own."""
    return len(packet) + SEGMENT_HEADER_BYTES * (len(packet) // SEGMENT_PAYLOAD_BYTES)


def lose_segments(packet: bytes, probability: float, draw: random.Random) -> list[bytes]:
    """Lose each segment with this probability, and return a packet for each run of the others."""
    if not probability:
        return [packet]
    is_one_segment = not packet[_OFFLOAD_TYPE]
    if is_one_segment:
        return [] if draw.random() < probability else [packet]

    # Draw the lost segments.
    (segment_bytes,) = struct.unpack_from("=H", packet, _OFFLOAD_SEGMENT_BYTES)
    tcp_header_words = packet[_TCP_HEADER_WORDS] >> 4
    payload_start = _TCP + 4 * tcp_header_words
    segments = math.ceil((len(packet) - payload_start) / segment_bytes)
    lost = [number for number in range(segments) if draw.random() < probability]
    if not lost:
        return [packet]

    # Cut out what lies between two losses.
    headers = packet[:payload_start]
    payload = packet[payload_start:]
    survivors = []
    for lost_before, lost_after in itertools.pairwise([-1, *lost, segments]):
        offset = (lost_before + 1) * segment_bytes
        part = payload[offset : lost_after * segment_bytes]
        if part:
            survivors.append(_packet_of(headers, part, offset, is_last=lost_after == segments))
    return survivors


def _packet_of(original_headers: bytes, part: bytes, offset: int, *, is_last: bool) -> bytes:
    """Return a packet for the part of a payload that begins at ``offset``."""
    headers = bytearray(original_headers)
    (first_sequence,) = struct.unpack_from(">I", headers, _TCP_SEQUENCE)
    struct.pack_into(">I", headers, _TCP_SEQUENCE, (first_sequence + offset) % 2**32)
    struct.pack_into(">H", headers, _IP_LENGTH, len(headers) - _IP + len(part))

    # Only the last part may end the connection.
    if not is_last:
        headers[_TCP_FLAGS] &= ~_FIN

    # Renew IP's checksum (RFC 1071). That of TCP is offloaded, so nobody checks it.
    struct.pack_into(">H", headers, _IP_CHECKSUM, 0)
    ip_words = struct.unpack_from(">10H", headers, _IP)
    struct.pack_into(">H", headers, _IP_CHECKSUM, -sum(ip_words) % 0xFFFF)
    return bytes(headers) + part
