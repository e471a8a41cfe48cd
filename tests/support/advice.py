"""Take a command from the output of ``why``, to run it as it is printed.

tests/jobs/kubernetes/test_explain.py requires a call of `advised` for every command that ``why``
can advise.
"""

import re
import shlex

from fedcore.reporting.views.explanations import AdvisedCommand


def advised(text: str, command: AdvisedCommand | str) -> list[str]:
    """Return the words of a command, which the text must advise exactly once.

    A command that is the same for all jobs is given as its text.
    """
    if isinstance(command, AdvisedCommand):
        pattern = rf"[.:;] {re.escape(command.purpose)}: `(.*?)`"
    else:
        pattern = f"`({re.escape(command)})`"
    matches = re.findall(pattern, " ".join(text.split()), flags=re.IGNORECASE)
    assert len(matches) == 1, text
    return shlex.split(matches[0])
