"""The example notebook runs in a real kernel, and its outputs are HTML without warnings."""

from __future__ import annotations

import ast
import tempfile
from pathlib import Path

import pytest

from quorate.runs.report.markup import NOTEBOOK, macros
from quorate.runs.report.table import Cell, build_terminal_table

EXAMPLE = Path(__file__).parents[2] / "examples" / "notebook.ipynb"


@pytest.mark.slow
@pytest.mark.processes
def test_the_example_notebook_equals_a_plain_loop_and_shows_its_results(tmp_path, monkeypatch):
    import nbformat
    from nbclient import NotebookClient
    from traitlets.config import Config

    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    notebook = nbformat.read(EXAMPLE, as_version=4)
    assert not any(cell.get("outputs") for cell in notebook.cells)
    for cell in notebook.cells:  # each process imports torch; `test_handover.py` has two workers
        cell.source = cell.source.replace("workers=2", "workers=1")
    check = "losses, nn.functional.cross_entropy(plain(test_data[0]), test_data[1]).item()"
    notebook.cells.append(nbformat.v4.new_code_cell(check))
    with tempfile.TemporaryDirectory() as sockets:  # their paths must be short
        config = Config({"KernelManager": {"transport": "ipc", "ip": f"{sockets}/kernel"}})
        place = {"metadata": {"path": str(tmp_path)}}
        NotebookClient(notebook, timeout=None, startup_timeout=600, config=config, resources=place).execute()
    nbformat.write(notebook, tmp_path / "executed.ipynb")

    outputs = [cell.outputs for cell in notebook.cells if cell.cell_type == "code"]
    assert [each for cell in outputs for each in cell if each.output_type == "stream"] == []
    _, simulated, real, _, compared, swept, _ = ("".join(x.data.get("text/html", "") for x in cell) for cell in outputs)
    assert "100 of 500 samples are held out" in simulated
    assert "<svg" in simulated
    assert [each.count("<progress") for each in (simulated, real, compared, swept)] == [1, 1, 2, 1]
    assert 'value="25" max="25"' in real
    assert ">local_sgd</td>" in compared
    assert "<table" in swept
    losses, expected = ast.literal_eval(outputs[-1][0].data["text/plain"])
    assert list(losses) == [10, 20, 25]
    assert losses[25] == pytest.approx(expected, rel=1e-4)


def test_texts_of_the_user_are_escaped():
    text, parts = "<script>", macros(NOTEBOOK)
    table = build_terminal_table([text], [[Cell(text, best=True)]])
    table.caption = text
    for html in (parts.note(text), parts.progress(text, 1, 2, text), table._repr_mimebundle_()["text/html"]):
        assert "&lt;script&gt;" in html
        assert text not in html
