"""Compare random scripts with the reference: ``python -m tests.reference.scripts SEED`` replays
one, ``START STOP [STEP]`` runs a range.
"""

import sys

from tests.reference.__main__ import main
from tests.reference.scripts.compare import check_seed

if __name__ == "__main__":
    sys.exit(main([int(argument) for argument in sys.argv[1:]], check_seed))
