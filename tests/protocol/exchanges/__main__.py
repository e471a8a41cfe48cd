"""Record the exchanges. Under the same protocol, a change needs ``--same-meaning``."""

import sys

from support.golden import ProtocolChangedError
from tests.protocol.exchanges.files import record

try:
    record(has_same_meaning="--same-meaning" in sys.argv[1:])
except ProtocolChangedError as error:
    sys.exit(str(error))
