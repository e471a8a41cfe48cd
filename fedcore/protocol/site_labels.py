"""The label that identifies a site's worker in events and results.

It is the site's name, such as ``clinic``, or ``clinic (worker-3)`` if the site has several workers.
The name of a site contains no space. Run directories store labels, so the format is fixed.
"""


def site_label(site: str, index: int, *, is_only_worker: bool) -> str:
    """Return the label of a site's worker."""
    return site if is_only_worker else f"{site} (worker-{index})"


def site_of_label(label: str) -> str:
    """Return the name of the site in a `site_label`."""
    site, _, _ = label.partition(" ")
    return site
