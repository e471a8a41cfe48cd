"""The notebook in examples/ runs from its first cell to its last."""

import nbformat
import pytest
from nbclient import NotebookClient

from support.delivered import reported_metrics
from support.limits import HANG_SECONDS
from tests.cluster.places import REPOSITORY

pytestmark = pytest.mark.long


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_notebook(tmp_path):
    notebook = nbformat.read(REPOSITORY / "examples/notebook.ipynb", as_version=4)
    assert not any(cell.get("outputs") for cell in notebook.cells)
    NotebookClient(
        notebook,
        timeout=HANG_SECONDS,
        coalesce_streams=True,
        resources={"metadata": {"path": str(tmp_path)}},
    ).execute()
    live, said, rounds, accuracy, stopped = [
        output for cell in notebook.cells for output in cell.get("outputs", [])
    ]
    assert "Round 6/6" in live.data["text/html"]
    assert said.text.startswith("✔ Succeeded: 6 rounds in ")
    assert rounds.data["text/html"].count("<tr>") == 7
    assert float(accuracy.text.partition("%")[0]) > 85
    first = min(tmp_path.glob("runs/*/summary.json"), key=lambda path: path.stat().st_mtime).parent
    # The cell evaluates the delivered weights.
    assert accuracy.text.startswith(f"{reported_metrics(first)['accuracy']:.1%} ")
    assert stopped.text.startswith("Stopped runs/")
