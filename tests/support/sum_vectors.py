"""Test vectors for workers in other languages: four members of a masked sum, from their models and
roots to the bytes that they send.

``python -m tests.support.sum_vectors > docs/secure-aggregation-vectors.json`` writes them again.
"""

from __future__ import annotations

import hashlib
import json

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.privacy.secure_aggregation.encoding import SecureCodec
from fedcore.privacy.secure_aggregation.history import SumHistory
from fedcore.privacy.secure_aggregation.masks import Masks
from fedcore.privacy.secure_aggregation.member import Member, MemberState
from fedcore.privacy.secure_aggregation.trust import Trust
from fedcore.protocol.cohort import SUM_FORMAT, SumCohort, SumContext
from fedcore.protocol.groups import unmasking_threshold
from fedcore.protocol.messages import Welcome

MEMBERS = 4
WELCOME = Welcome(
    session="",
    run_id="5f1d7a2c90b3e846",
    index=0,
    replicas=MEMBERS,
    seed=0,
    heartbeat_seconds=5,
    parameters={"rate": "0.1"},
    encoding={"exact_bytes": 80},
    masking={
        "format": SUM_FORMAT,
        "entrypoint": "task:task",
        "min_epochs": 0.5,
        "max_epochs": 1,
        "minimum_cohort": 3,
        "colluding": 1,
    },
)


def model(step):
    """Return an exact integer tensor, an exact float tensor and a scaled one, in the order of their
    file.
    """
    return {
        "count": np.array([-3 * step], np.int64),
        "bias": np.array([1e-40, -1e30], np.float32) * (1 + step),
        "weight": np.array([0.5, -2, 0], np.float32)
        + np.array([0.1, -0.001, 0], np.float32) * 5**step,
    }


def make_vectors():
    """Return all values of one round. Member 3 is lost before its upload."""
    files = [WeightsFile.encode(model(step)) for step in range(MEMBERS + 1)]
    base, *trained = (ModelBytes(file.layout, file.body) for file in files)
    samples = [10 * index + 7 for index in range(MEMBERS)]
    updates = [
        SecureCodec(WELCOME.encoding).encode(Update(one, base, count))
        for one, count in zip(trained, samples, strict=True)
    ]
    context = SumContext(
        run=WELCOME.run_id,
        round=7,
        base=hashlib.sha256(base.body).hexdigest(),
        terms=WELCOME.signed_terms,
    )
    keys = [
        Ed25519PrivateKey.from_private_bytes(bytes([index + 1]) * 32) for index in range(MEMBERS)
    ]
    roots = [bytes([index + 17]) * 32 for index in range(MEMBERS)]
    members = [
        Member(index, key, Trust(MEMBERS), MemberState(), lambda _: None, SumHistory())
        for index, key in enumerate(keys)
    ]
    offers = [
        member.offer(context, root, update.exponents)
        for member, root, update in zip(members, roots, updates, strict=True)
    ]
    threshold = unmasking_threshold(MEMBERS, [offer.signer for offer in offers], 1)
    cohort = SumCohort(context=context, threshold=threshold, members=tuple(offers))
    sent, shares_signatures = zip(*(member.share(cohort) for member in members), strict=True)
    counted, name = [0, 1, 2], "metrics.accuracy"
    received = [
        {
            other: encrypted_shares[index]
            for other, encrypted_shares in enumerate(sent)
            if other != index
        }
        for index in range(MEMBERS)
    ]
    agreed = members[0].masks(received[0])[0]
    signatures = {index: members[index].agree(counted) for index in counted}
    return {
        "welcome": WELCOME.to_wire(),
        "base_file": base.body.hex(),
        "trained_files": [one.body.hex() for one in trained],
        "samples": samples,
        "context": context.model_dump(),
        "signing_keys": [key.private_bytes_raw().hex() for key in keys],
        "roots": [root.hex() for root in roots],
        "exponents": [update.exponents for update in updates],
        "offers": [offer.model_dump() for offer in offers],
        "threshold": threshold,
        "cohort": cohort.digest,
        "encrypted_shares": sent,
        "shares_signatures": shares_signatures,
        "metric": {
            "name": name,
            "values": [index / 4 for index in counted],
            "weight": 10,
            "holders": counted,
            "words": [
                members[index].mask_metrics({name: (index / 4, 10)}, {name: counted})[name]
                for index in counted
            ],
        },
        "agreed_exponents": agreed,
        "uploads_without_masks": [
            updates[index].mask(agreed, Masks([])).hex() for index in counted
        ],
        "uploads": [
            updates[index].mask(*members[index].masks(received[index])).hex() for index in counted
        ],
        "counted": counted,
        "signatures": signatures,
        "shares": {
            index: members[index].open(counted, signatures, received[index]) for index in counted
        },
    }


if __name__ == "__main__":
    print(json.dumps(make_vectors(), indent=1))
