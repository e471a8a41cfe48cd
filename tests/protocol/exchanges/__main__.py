"""Record the exchanges. Under the same protocol, a change needs ``--same-meaning``."""

import sys

from tests.protocol.exchanges.files import record
from tests.studies.analyses.golden.files import ProtocolChangedError

try:
    record(has_same_meaning="--same-meaning" in sys.argv[1:])
except ProtocolChangedError as error:
    sys.exit(str(error))
