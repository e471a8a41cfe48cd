"""``make demo``: show the operator at work on a throwaway cluster (docs/tutorials/demo.md).

It needs only the standard library, and runs in the root of the checkout. `demo.steps` has the
story, and `demo.clusters` what depends on the kind of cluster.
"""

import sys

if sys.version_info < (3, 11):  # noqa: UP036 - nothing is installed, so pip has not checked it
    sys.exit("error: the demo needs Python 3.11 or newer; try `make demo PYTHON=python3.14`")
