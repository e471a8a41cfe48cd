"""Forest plots and survival curves as SVG.

They are written directly, because a strategy's image need not have matplotlib.
"""

from __future__ import annotations

import math
from html import escape
from typing import TYPE_CHECKING

from fedcore._util.text import printable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_WIDTH, _ROW = 560, 24
_GRAY, _PALE = "#767676", "#e4e4e4"
_COLORS = ("#0072b2", "#e69f00", "#009e73", "#d55e00", "#56b4e9", "#cc79a7")
"""Those of the report's plots, which suit color-blind readers."""
_DASHES = ("none", "7 3", "2 2", "9 3 2 3", "12 4")


def forest_plot(
    title: str, names: Sequence[str], estimates: Sequence[Sequence[float]], *, as_ratios: bool
) -> str:
    """Draw an estimate with its lower and upper limit for each name.

    With ``as_ratios``, show their exponentials on a logarithmic axis.
    """
    left, right, bottom = (
        16 + 7 * min(28, max(map(len, names))),
        _WIDTH - 175,
        40 + _ROW * len(names),
    )
    low, high = min(0, *(row[1] for row in estimates)), max(0, *(row[2] for row in estimates))
    margin = 0.05 * (high - low) or 1.0
    low, high = low - margin, high + margin

    def x(value: float) -> float:
        return left + (right - left) * (value - low) / (high - low)

    def label(value: float) -> str:
        return (
            "inf"
            if as_ratios and value > 700
            else f"{math.exp(value) if as_ratios else value:#.3g}".removesuffix(".")
        )

    parts, drawn = [], list[float]()
    for tick in sorted(_ratio_ticks(low, high) if as_ratios else _ticks(low, high), key=abs):
        if all(abs(x(tick) - other) > 36 for other in drawn):
            drawn.append(x(tick))
            parts.append(_line([(x(tick), 36), (x(tick), bottom)], _PALE if tick else _GRAY))
            parts.append(
                _text(
                    x(tick), bottom + 16, f"{math.exp(tick) if as_ratios else tick:.4g}", "middle"
                )
            )
    for index, (name, (estimate, lower, upper)) in enumerate(zip(names, estimates, strict=True)):
        y = 40 + _ROW * (index + 0.5)
        parts.append(_text(8, y + 4, name if len(name) <= 28 else f"{name[:13]}…{name[-14:]}"))
        parts.append(_line([(x(lower), y), (x(upper), y)], _COLORS[0], 2))
        parts.append(
            f'<rect x="{x(estimate) - 4:.1f}" y="{y - 4:.1f}" width="8" height="8" '
            f'fill="{_COLORS[0]}"/>'
        )
        parts.append(
            _text(
                _WIDTH - 8,
                y + 4,
                label(estimate) + f" ({label(lower)}, {label(upper)})" * (lower < upper),
                "end",
            )
        )
    return _svg(title, bottom + 26, parts)


def survival_plot(
    title: str, time_name: str, curves: Mapping[str, Sequence[Sequence[float]]]
) -> str:
    """Draw step functions with confidence bands, above the numbers at risk.

    Each point of a curve has a time, the survival, its lower and upper limit, and the number at
    risk at that very time.
    """
    left, right, top, bottom = 44, _WIDTH - 30, 40, 280
    times = [point[0] for point in max(curves.values(), key=len)]
    end = times[-1] or 1.0
    # Between the ends of two bins, the number at risk is not known.
    ticks = [float(f"{tick:.12g}") for tick in _ticks(0, end)]
    if not set(ticks) <= set(times):
        ticks = times[:: math.ceil(len(times) / 7)]
        if len(ticks) > 2 and ticks[-1] - ticks[-2] < end / 12:
            ticks.pop()

    def place(time: float, share: float) -> tuple[float, float]:
        return left + (right - left) * time / end, bottom - (bottom - top) * share

    def steps(points: Sequence[Sequence[float]], column: int) -> list[tuple[float, float]]:
        path, before = [place(0, 1)], 1.0
        for point in points:
            if point[column] != before or point is points[-1]:
                path += [place(point[0], before), place(point[0], point[column])]
            before = point[column]
        return path

    parts = [
        _text((left + right) / 2, bottom + 36, time_name, "middle"),
        _text(8, bottom + 54, "Number at risk"),
    ]
    for share in (0, 0.25, 0.5, 0.75, 1):
        parts.append(_line([place(0, share), place(end, share)], _PALE if share else _GRAY))
        parts.append(_text(left - 6, place(0, share)[1] + 4, f"{share:g}", "end"))
    parts += [_text(place(tick, 0)[0], bottom + 18, f"{tick:g}", "middle") for tick in ticks]
    for index, (name, points) in enumerate(curves.items()):
        color, dash, y = (
            _COLORS[index % len(_COLORS)],
            _DASHES[index % len(_DASHES)],
            bottom + 70 + 38 * index,
        )
        parts.append(
            f'<polygon points="{_points(steps(points, 2) + steps(points, 3)[::-1])}" '
            f'fill="{color}" opacity="0.15"/>'
        )
        parts += [
            _line(steps(points, 1), color, 2, dash),
            _line([(left, y), (left + 30, y)], color, 2, dash),
            _text(left + 38, y + 4, name),
        ]
        at_risk = {point[0]: point[4] for point in points}
        parts += [
            _text(place(tick, 0)[0], y + 21, str(at_risk.get(tick, 0)), "middle") for tick in ticks
        ]
    return _svg(title, bottom + 66 + 38 * len(curves), parts)


def _ticks(low: float, high: float) -> list[float]:
    """Return up to seven round numbers between the limits."""
    unit = 10.0 ** math.floor(math.log10((high - low) / 6))
    step = next(unit * factor for factor in (1, 2, 5, 10, 20) if unit * factor >= (high - low) / 6)
    return [
        step * number for number in range(math.ceil(low / step), math.floor(high / step + 1e-9) + 1)
    ]


def _ratio_ticks(low: float, high: float) -> list[float]:
    """Return the logarithms of round ratios between the limits, which are logarithms too."""
    if high - low < 1.5:
        return [math.log(round(tick, 12)) for tick in _ticks(math.exp(low), math.exp(high))]
    ticks = (
        math.log(factor * 10.0**power)
        for power in range(-99, 100)
        for factor in ((1, 2, 5) if high - low < 7 else (1,))
    )
    return [tick for tick in ticks if low <= tick <= high]


def _points(points: Sequence[tuple[float, float]]) -> str:
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in points)


def _line(
    points: Sequence[tuple[float, float]], color: str, width: int = 1, dash: str = "none"
) -> str:
    return (
        f'<polyline points="{_points(points)}" fill="none" stroke="{color}" '
        f'stroke-width="{width}" stroke-dasharray="{dash}"/>'
    )


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(printable(text))}</text>'


def _svg(title: str, height: int, parts: Sequence[str]) -> str:
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" viewBox="0 0 '
        f'{_WIDTH} {height}" font-family="DejaVu Sans, sans-serif" font-size="12" fill="#222222">'
    )
    heading = (
        '<rect width="100%" height="100%" fill="white"/><text x="8" y="22" font-size="16" '
        f'font-weight="bold">{escape(title)}</text>'
    )
    return "\n".join([head, heading, *parts, "</svg>\n"])
