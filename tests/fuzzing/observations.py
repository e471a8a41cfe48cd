"""Everything that the workers have sent in one history, and the search for an update in it."""

from collections import defaultdict
from contextlib import suppress
from functools import cached_property
from itertools import combinations

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.privacy.secure_aggregation.encoding import UploadFormat
from fedcore.privacy.secure_aggregation.errors import UnmaskingError
from fedcore.privacy.secure_aggregation.ring import add_packed, signed
from fedcore.privacy.secure_aggregation.unmasking import recover_masks
from fedcore.protocol.messages import FixedPointEncoding
from tests.fuzzing.task import TELLTALE, make_model

ENCODING = FixedPointEncoding(exact_bytes=80, max_norm=100)
_UPLOAD = UploadFormat(WeightsFile.encode(make_model(0)).layout, ENCODING)
_EXACT, _SCALED = _UPLOAD.sections
_EXACT_WORDS = _EXACT.tensor.values * _EXACT.digits


class Observations:
    """What the coordinator has seen, together with the sites, which know their secrets."""

    def __init__(self, sites):
        self.sites = sites
        self.texts = []
        self.uploads = []
        """The index of the worker, the body and the report's ``sum``."""
        self.cohorts = {}
        """By digest."""
        self.shares = defaultdict(dict)
        """By digest and by the kind and owner of a secret: its shares, by the index of who revealed
        them."""

    def add_shares(self, cohort, giver, counted, shares):
        for owner, share in shares.items():
            self.shares[cohort.digest].setdefault(
                ("own" if int(owner) in counted else "pair", int(owner)), {}
            )[giver] = share

    def find_leak(self):
        """Return how the coordinator learns an update or a value of one site, or an
        empty string.
        """
        if any(f"{TELLTALE:.1f}" in text for text in self.texts):
            return "a message quotes a value"
        if any(_is_clear(body) for _, body, _ in self.uploads):
            return "a trained model was uploaded in the clear"
        words = [
            _scaled_words(body)
            for body in {body for _, body, _ in self.uploads if len(body) == _UPLOAD.size_bytes}
        ]
        if any(_is_unmasked(one) for one in words):
            return "an upload has no masks"
        if any(_is_unmasked(one - other) for one, other in combinations(words, 2)):
            return "two uploads have the same masks"
        for digest, shares in self.shares.items():
            known = {
                secret
                for secret, given in shares.items()
                if len(given) >= self.cohorts[digest].threshold
            }
            if any(kind == "own" and ("pair", owner) in known for kind, owner in known):
                return "both secrets of a member are known"
        if any(self._is_update(one) for one in self.sums):
            return "a sum is the update of one site"
        if any(self._is_update(one - other) for one, other in combinations(self.sums, 2)):
            return "two sums differ by the update of one site"
        return ""

    @cached_property
    def sums(self):
        """The scaled tensor of every sum of uploads that the revealed shares can unmask."""
        found = []
        for digest, shares in self.shares.items():
            cohort = self.cohorts[digest]
            uploads = {
                i: (body, answer)
                for i, body, answer in self.uploads
                if answer.get("cohort") == digest
            }
            uploads = {
                index: upload
                for index, upload in uploads.items()
                if len(upload[0]) == _UPLOAD.size_bytes
            }
            for counted in (
                some for size in range(1, len(uploads) + 1) for some in combinations(uploads, size)
            ):
                needed = {
                    owner: shares.get(("own" if owner in counted else "pair", owner), {})
                    for owner in cohort.by_index
                }
                if all(len(given) >= cohort.threshold for given in needed.values()):
                    answers = {
                        giver: {owner: one[giver] for owner, one in needed.items() if giver in one}
                        for giver in cohort.by_index
                    }
                    (exponent,), words = (
                        uploads[counted[0]][1]["exponents"],
                        sum(_scaled_words(uploads[index][0]) for index in counted),
                    )
                    with suppress(UnmaskingError):
                        masks = recover_masks(cohort, counted, answers, [exponent])
                        masks.apply(np.zeros(_EXACT_WORDS, np.uint64), _EXACT.width)
                        masks.apply(words, _SCALED.width)
                        found.append(np.ldexp(signed(words, _SCALED.width), exponent))
        return found

    def _is_update(self, guess):
        """Return whether a vector is within about 10 % of a multiple of one site's update."""
        updates = (update for site in self.sites for update in site.updates)
        return any(
            abs(guess @ update) > 0.995 * np.linalg.norm(guess) * np.linalg.norm(update)
            for update in updates
        )


def _scaled_words(body):
    words = np.zeros(_SCALED.tensor.values, np.uint64)
    add_packed(words, memoryview(body)[_SCALED.first_byte :], _SCALED.width)
    return words


def _is_unmasked(words):
    """Random words leave their highest bits unused with a probability of 2**-160."""
    return np.abs(signed(words, _SCALED.width)).max() < 2 ** (_SCALED.width - 5)


def _is_clear(body):
    """Return whether a body is a safetensors file with more than the zeros of an
    untrained model.
    """
    try:
        return any(tensor.any() for tensor in load(body).values())
    except SafetensorError:
        return False
