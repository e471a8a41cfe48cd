"""Read the caveats in the content of a summary.json."""


def workers_by_kind(summary):
    """Return the sorted workers that have each kind of caveat."""
    workers = {}
    for caveat in summary.get("caveats", ()):
        workers.setdefault(caveat["kind"], set()).add(caveat["worker"])
    return {kind: sorted(names) for kind, names in workers.items()}


def values_by_worker(summary, kind, convert=str):
    """Return the values of all caveats of one kind, for each worker."""
    values = {}
    for caveat in summary.get("caveats", ()):
        if caveat["kind"] == kind:
            values.setdefault(caveat["worker"], []).extend(map(convert, caveat.get("values", ())))
    return values
