"""Generate the Grafana dashboards of the chart from boards.yaml:
``python -m charts.dashboards.boards``.
"""

from __future__ import annotations

import json
import re
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import yaml

from charts.dashboards.page import DOCS, fill

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

Json: TypeAlias = dict[str, Any]

FOLDER: Final = Path(__file__).parents[1] / "fedcore/files/dashboards"
PAGE: Final = DOCS / "reference/dashboards.md"
_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_WIDTH: Final = 24
"""Width of the page in columns."""
_GIVEN: Final = yaml.safe_load(Path(__file__).with_name("boards.yaml").read_text(encoding="utf-8"))


def boards() -> dict[str, Json]:
    """Return the dashboards by uid, which is also the file name."""
    return {uid: _board(uid, given) for uid, given in _GIVEN["boards"].items()}


def render(board: Json) -> str:
    """Return a dashboard as JSON."""
    return json.dumps(board, indent=2, ensure_ascii=False) + "\n"


def all_panels(board: Json) -> list[Json]:
    """Return a dashboard's panels from top to bottom, including those in collapsed rows."""
    panels = []
    for entry in board["panels"]:
        panels += entry["panels"] if entry["type"] == "row" else [entry]
    return panels


def explained(page: str, board: Json) -> str:
    """Return docs/reference/dashboards.md with a dashboard's panel table regenerated."""
    return fill(
        page,
        f"panels of {board['uid']}",
        ("panel", "shows"),
        ((panel["title"], panel["description"]) for panel in all_panels(board)),
    )


def _board(uid: str, given: Json) -> Json:
    source, window = _GIVEN["menus"]
    marks = [
        {
            "name": name,
            "datasource": _SOURCE,
            "enable": True,
            "useValueForTime": True,
            "titleFormat": name,
            "step": "10s",
            **mark,
        }
        | {"expr": _whole(mark["expr"])}
        for name, mark in given.get("annotations", {}).items()
    ]
    return {
        **_GIVEN["dashboard"],
        "uid": uid,
        "title": given["title"],
        "description": given["description"],
        "templating": {
            "list": [
                source,
                *(_variable(name, one) for name, one in given["variables"].items()),
                window,
            ]
        },
        "annotations": {"list": marks},
        "panels": _layout(given),
    }


def _variable(name: str, given: Json) -> Json:
    """Return a drop-down of a label's values that allows one or several selections and defaults to
    all.
    """
    query = {"qryType": 1, "query": _whole(given["query"]), "refId": f"menu-{name}"}
    several = given.get("several", False)
    menu = {
        "type": "query",
        "name": name,
        "label": given["label"],
        "datasource": _SOURCE,
        "query": query,
        "refresh": 2,
        "sort": 7,
    }
    everything = (
        {"allValue": ".+", "current": {"text": "All", "value": "$__all", "selected": True}}
        if several
        else {}
    )
    return menu | {"multi": several, "includeAll": several} | everything


def _layout(given: Json) -> list[Json]:
    """Return the panels that a dashboard opens with, and then its collapsed rows."""
    ids = count(1)
    entries = list(_panels(given["rows"], ids, y=0))
    top = sum(row["height"] for row in given["rows"])
    # A collapsed row is one unit high. Its panels lie where they would be if only it were open.
    for y, (title, rows) in enumerate(given.get("collapsed", {}).items(), top):
        entries.append(
            {
                "type": "row",
                "title": title,
                "collapsed": True,
                "gridPos": {"h": 1, "w": _WIDTH, "x": 0, "y": y},
                "id": next(ids),
                "panels": list(_panels(rows, ids, y=y + 1)),
            }
        )
    return entries


def _panels(rows: list[Json], ids: Iterator[int], y: int) -> Iterator[Json]:
    """Place the panels of each row side by side, from the height ``y`` down.

    A list of panels is a column; those without a width share the page equally.
    """
    for row in rows:
        x = 0
        for cell in row["panels"]:
            column = cell if isinstance(cell, list) else [cell]
            width, height = (
                column[0].get("width", _WIDTH // len(row["panels"])),
                row["height"] // len(column),
            )
            for place, panel in enumerate(column):
                yield _panel(panel) | {
                    "gridPos": {"h": height, "w": width, "x": x, "y": y + place * height},
                    "id": next(ids),
                }
            x += width
        assert x == _WIDTH, f"the row at {y} is {x} wide"
        y += row["height"]


def _panel(given: Json) -> Json:
    style = _GIVEN["styles"][given["style"]]
    table, lines = style["type"] == "table", style["type"] == "timeseries"
    target = {
        "datasource": _SOURCE,
        "instant": not lines,
        "range": lines,
        "format": "table" if table else "time_series",
    }
    targets = [
        {
            **target,
            "refId": chr(ord("A") + place),
            "expr": _whole(query),
            "legendFormat": "__auto" if table else legend or "__auto",
        }
        for place, (legend, query) in enumerate(given["queries"].items())
    ]
    overrides = {
        name: {"color": color} for name, color in given.get("colors", {}).items()
    } | given.get("overrides", {})
    panel = {
        "type": style["type"],
        "title": given["title"],
        "description": given["description"],
        "datasource": _SOURCE,
        "targets": targets,
        "options": _merged(style["options"], given.get("options", {})),
        "fieldConfig": {
            "defaults": _merged(style["defaults"], given.get("defaults", {})),
            "overrides": [
                {
                    "matcher": {"id": "byName", "options": name},
                    "properties": [_property(*one) for one in properties.items()],
                }
                for name, properties in overrides.items()
            ],
        },
    }
    return panel | {"transformations": _transformations(given)} if table else panel


def _transformations(given: Json) -> list[Json]:
    """Join the queries of a table, with the labels as first columns, and name the columns.

    Unnamed columns are dropped.
    """
    names = given["labels"] | {
        f"Value #{chr(ord('A') + place)}": heading for place, heading in enumerate(given["queries"])
    }
    shown = {name: heading for name, heading in names.items() if heading}
    organize = {
        "excludeByName": {"Time": True} | {name: True for name in names if name not in shown},
        "indexByName": {name: place for place, name in enumerate(shown)},
        "renameByName": shown,
    }
    return [{"id": "merge", "options": {}}, {"id": "organize", "options": organize}]


def _property(name: str, value: Any) -> Json:
    return {
        "id": name,
        "value": {"mode": "fixed", "fixedColor": value} if name == "color" else value,
    }


def _merged(common: Mapping[str, Any], own: Mapping[str, Any]) -> Json:
    return {
        **common,
        **{
            key: _merged(common[key], value) if isinstance(common.get(key), dict) else value
            for key, value in own.items()
        },
    }


def _whole(query: str) -> str:
    """Substitute the named fragments into a query."""
    return re.sub(r"<(\w+)>", lambda match: _whole(_GIVEN["parts"][match[1]]), query)


if __name__ == "__main__":
    for uid, board in boards().items():
        (FOLDER / f"{uid}.json").write_text(render(board), encoding="utf-8")
        PAGE.write_text(explained(PAGE.read_text(encoding="utf-8"), board), encoding="utf-8")
