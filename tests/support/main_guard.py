"""Scripts whose data loaders have processes."""

import textwrap


def with_main_guard(script: str) -> str:
    """Return a script that does nothing when it is imported.

    Since Python 3.14, a loader's processes import the script.
    """
    return 'if __name__ == "__main__":\n' + textwrap.indent(script, "    ")
