"""The rules of the house, on the boards as they are shipped."""

import re

import pytest

from charts.dashboards.boards import FOLDER, PAGE, all_panels, boards, explained, render
from tests.dashboards.queries import Source, queries, shipped

UNITS = {"s", "percentunit", "bytes", "Bps", "none", "dateTimeFromNow"}
"""Those that are used, out of those that Grafana knows: of an unknown one it makes a suffix."""
COLOURS_OF_ACTION = {"orange", "red"}
KINDS = {"stat", "timeseries", "bargauge", "table"}


@pytest.fixture(params=shipped().values(), ids=lambda board: board["uid"])
def board(request):
    return request.param


@pytest.fixture(
    params=[panel for board in shipped().values() for panel in all_panels(board)],
    ids=lambda panel: panel["title"],
)
def panel(request):
    return request.param


def test_files_and_pages_are_what_the_code_makes():
    page = there = PAGE.read_text(encoding="utf-8")
    for board in boards().values():
        page = explained(page, board)
    assert there == page, "run `make dashboards`"
    made = {f"{uid}.json": render(board) for uid, board in boards().items()}
    there = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.iterdir()}
    assert there == made, "run `make dashboards`"


def test_a_panel_says_what_it_shows_and_what_good_looks_like(panel):
    assert panel["type"] in KINDS
    assert panel["title"]
    assert re.search(r"\b[Gg]ood(:| depends|, )|are good\b|is good\b", panel["description"]), panel[
        "description"
    ]
    assert panel["fieldConfig"]["defaults"]["unit"] in UNITS
    for override in panel["fieldConfig"]["overrides"]:
        assert all(
            each["value"] in UNITS for each in override["properties"] if each["id"] == "unit"
        )


def test_a_panel_that_shows_one_moment_asks_for_one(panel):
    assert all(target["instant"] == (panel["type"] != "timeseries") for target in panel["targets"])
    assert all(
        (target["format"] == "table") == (panel["type"] == "table") for target in panel["targets"]
    )


def test_thresholds_mean_that_somebody_has_to_act(panel):
    defaults = panel["fieldConfig"]["defaults"]
    steps = [step["color"] for step in defaults["thresholds"]["steps"]]
    assert steps == ["text"] or (panel["type"] == "stat" and COLOURS_OF_ACTION & set(steps))


def test_rates_look_back_over_the_window(board):
    for panel in all_panels(board):
        for target in panel["targets"]:
            ranges = re.findall(r"(?:rate|increase)\([^\[]*\[([^\]]*)\]", target["expr"])
            assert set(ranges) <= ({"$__range"} if target["instant"] else {"$window"}), panel[
                "title"
            ]


def test_no_panel_is_misleading(board):
    for query in queries(board):
        # Between 0 and N in every round, and looks like failure.
        assert "fedcore_quorum_accepted_updates" not in query.expr
        if query.source is Source.PANEL and not query.instant:
            # Else other ten at every step, in broken lines.
            is_ranked = "topk" in query.expr or "bottomk" in query.expr
            assert is_ranked == ("@ end()" in query.expr)


def test_every_selector_of_a_job_is_narrowed_by_the_menus(board):
    if board["uid"] == "fedcore-overview":
        return
    for panel in all_panels(board):
        for target in panel["targets"]:
            for selector in re.findall(r"\{([^}]*)\}", target["expr"]):
                assert 'namespace=~"$namespace", federatedjob=~"$federatedjob"' in selector, panel[
                    "title"
                ]
