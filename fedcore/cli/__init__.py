"""The ``fedcore`` command-line interface.

`commands` declares the commands, and `main` puts them together. Those with ``--on`` (`job_command`)
use only `fedcore.jobs.interface`, and print with `job_output`. Most others are implemented in a
module of the same name, which is imported only when the command runs. ``templates/`` has the
projects of ``fedcore init``, and `fedjob` is the kubectl plugin.
"""

import sys

# Here, because every command imports this package before any module that Windows lacks.
if sys.platform == "win32":
    sys.exit(
        "FedCore does not run on Windows itself; install and run it in WSL (https://learn.microsoft.com/windows/wsl/install)."
    )
