"""Record all golden files, but change none whose protocol number has not been raised."""

import sys

from tests.studies.analyses.golden.cases import CASES
from tests.studies.analyses.golden.files import ProtocolChangedError, record

refusals = []
for analysis in CASES:
    try:
        record(analysis)
    except ProtocolChangedError as error:
        refusals.append(str(error))
sys.exit("\n".join(refusals) or None)
