"""Draw the chart of results.md: ``python benchmarks/chart.py FEATURES.json > docs/_static/speed.svg``."""

import json
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.figures import median
from benchmarks.peers import TITLES

CALLS = ("cache get, 60 kB of HTML", "cache get, small dict", "cache incr", "cache set, 60 kB of HTML")
BACKENDS = ("folder", "node", "memcached", "vcache", "redis")
OURS = ("folder", "node")
PANEL_WIDTH, PANEL_HEIGHT, LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT = 380, 150, 110, 210, 21


def draw(figures: dict[str, dict[str, list[float]]]) -> str:
    """Return an SVG with one panel of bars for each call, from the output of ``features.py --json``."""
    width, height = 2 * PANEL_WIDTH, 2 * PANEL_HEIGHT + 40
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
        'font-family="sans-serif" font-size="13" fill="#222">',
        f'<rect width="{width}" height="{height}" fill="#fff"/>',
        '<text x="10" y="20">Processor time of client and server in µs. Shorter is better; each panel has its own scale.</text>',
    ]
    for place, call in enumerate(CALLS):
        left, top = place % 2 * PANEL_WIDTH + 10, place // 2 * PANEL_HEIGHT + 52
        row = {name: median(figures[call][name]) for name in BACKENDS if name in figures[call]}
        parts.append(f'<text x="{left}" y="{top}" font-weight="bold">{call}</text>')
        for line, (name, figure) in enumerate(row.items(), 1):
            x, y, length = left + LABEL_WIDTH, top + line * ROW_HEIGHT, round(figure / max(row.values()) * BAR_WIDTH)
            parts += [
                f'<text x="{left}" y="{y}">{TITLES[name]}</text>',
                f'<rect x="{x}" y="{y - 12}" width="{length}" height="15" fill="{"#0c7d59" if name in OURS else "#aaa"}"/>',
                f'<text x="{x + length + 5}" y="{y}">{figure:,.0f}</text>',
            ]
    return "\n".join([*parts, "</svg>"])


if __name__ == "__main__":
    print(draw(json.loads(Path(sys.argv[1]).read_text())))
