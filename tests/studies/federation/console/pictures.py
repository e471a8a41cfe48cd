"""Draw the pictures of docs/guides/approve.md from the study of docs/guides/federation.md, on
made-up tables: ``make console-pictures``.
"""

import tempfile
from pathlib import Path

from tests.cluster.places import REPOSITORY
from tests.docs.study import SITES, TutorialStudy


def main():
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        TutorialStudy(Path(folder)) as study,
    ):
        study.set_up()
        site, tab = SITES[0], study.tab

        def draw(name, path=None):
            if path is not None:
                tab.visit(study.consoles[site] + path)
            documented = (
                rf".replaceAll('{study.table(site)}', "
                r"'/data/heart.csv').replace(/localhost:\d+/g, 'fl.example.org:8470')"
            )
            tab.page.evaluate(f"document.body.innerHTML = document.body.innerHTML{documented}")
            tab.picture(REPOSITORY / f"docs/assets/console/{name}-1400.png", 1400, "light")

        submitted = study.submit("regression")
        draw("requests", "")
        study.open_request(site, "regression")
        draw("request")
        study.complete("regression", submitted)
        for kind in "statistics", "network":
            study.complete(kind, study.submit(kind))
        draw("datasets", "datasets")
        draw("history", "history")
        study.open_receipt(site, "regression")
        draw("receipt")


if __name__ == "__main__":
    main()
