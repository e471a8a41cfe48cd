"""Which command runs a test."""


def group_of(markers):
    """Return the command for a test with these markers, or the environment of its slice."""
    for name in ("flower", "examples"):
        if name in markers:
            return name
    if "long" in markers:
        return "cluster" if "e2e" in markers else "local"
    if "e2e" in markers:
        return "e2e"
    return "integration" if "integration" in markers else "unmarked"
