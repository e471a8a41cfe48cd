"""Checkpoints for tests that only move their files around."""

import xxhash

from fedcore._util.files.checksums import dump_checked
from fedcore.protocol.run_files import RUN_FORMAT


def write_checkpoint(versions, number, weights, **entries):
    """Write any bytes as the weights of a version, and a state with their checksum."""
    versions.mkdir(parents=True, exist_ok=True)
    (versions / f"{number:06d}.safetensors").write_bytes(weights)
    state = {"schema": RUN_FORMAT, "version": number, "base": xxhash.xxh3_128_hexdigest(weights)}
    (versions / f"{number:06d}.json").write_bytes(dump_checked(state | entries))
