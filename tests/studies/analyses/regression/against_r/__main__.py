"""Write R's figures for the fixed sample, with every tenth fitted value."""

import json
import sys
import tempfile
from pathlib import Path

from tests.studies.analyses.regression.against_r.cases import SAMPLE, draw_case
from tests.studies.analyses.regression.against_r.comparison import FIGURES, ask_r, find_r

with tempfile.TemporaryDirectory() as folder:
    program = find_r() or sys.exit("R needs micromamba, or Rscript on the PATH")
    figures = ask_r(program, {seed: draw_case(seed) for seed in SAMPLE}, Path(folder))
for case in figures.values():
    case.update({name: case[name][::10] for name in ("row", "fitted", "risk") if name in case})
FIGURES.write_text(
    "{\n" + ",\n".join(f'"{seed}": {json.dumps(case)}' for seed, case in figures.items()) + "\n}\n"
)
