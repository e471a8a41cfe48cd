"""Show that a change of the code's shape changes no result.

``python -m tests.reference.stored FILE`` stores 200 random jobs with their results in a new file.
If the file exists, it runs the stored jobs again, and lists what differs.
"""

import hashlib
import io
import pickle
import sys
from contextlib import redirect_stderr
from pathlib import Path

from fedcore.engine.welcome import make_welcome
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from fedcore.spec import Spec
from fedcore_studies.federation.offers import Offer
from tests.reference.compare import run
from tests.reference.jobs import draw, nest

JOBS = 200


def hash_model(tensors):
    digest = hashlib.sha256()
    for name, tensor in sorted((tensors or {}).items()):
        digest.update(f"{name} {tensor.dtype} {tensor.shape}".encode() + tensor.tobytes())
    return digest.hexdigest()


def describe(scenario):
    """Return what a job tells its workers and sites, and what comes of it."""
    spec = Spec.model_validate(nest(scenario.spec))
    welcomes = [make_welcome(spec, "run"), make_welcome(spec, "run", evaluator=0)]
    offers = [
        Offer.of(spec, site, uid="job", name="job", coordinator_key="")
        for site in spec.workers.sites or [None]
    ]
    with redirect_stderr(io.StringIO()):
        record, _ = run(scenario)
    return {
        "welcomes": [welcome.to_wire() for welcome in welcomes],
        "signed hashes": [welcome.signed_terms for welcome in welcomes],
        "offers": [(offer.terms, offer.spec_sha256) for offer in offers],
        "models": [hash_model(record.model), hash_model(record.best)],
        "warnings": describe_caveats(RunSummary.from_json(record.summary)),
    }


def main(file):
    if not file.exists():
        # The jobs are stored too, because a seed draws another job once the options change.
        scenarios = map(draw, range(JOBS))
        file.write_bytes(pickle.dumps([(scenario, describe(scenario)) for scenario in scenarios]))
        return 0

    stored = pickle.loads(file.read_bytes())
    differing = set()
    for scenario, before in stored:
        for name, now in describe(scenario).items():
            if now != before[name]:
                differing.add(scenario.seed)
                print(f"{scenario.seed}: {name}: {before[name]} has become {now}")
    print(f"{len(differing)} of {len(stored)} jobs differ")
    return int(bool(differing))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
