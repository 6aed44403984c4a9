"""Trains on a table that later versions read differently; run it in this folder with the code of version 0.3.

Of the runs, only `recipe.toml`, `run.json` and the parameters are kept, with `.` for this folder.
"""

import subprocess
import sys
from pathlib import Path

RECIPE = """
workers = {workers}
[task]
file = "t.csv"
{task}
[program]
name = "{program}"
steps = 20
batch = 16
[optimizer]
name = "adam"
lr = 0.05
[diagnosis]
trials = 0.0
"""
TABLE = 'name = "table"\ntarget = "y"\nhidden = 4'
VERTICAL = 'name = "vertical_table"\nlabel = "y"\nbins = 4\nhidden = 4\ncolumns = {a = ["born"], b = ["pain", "birth"]}'


def write_table(name, rows):
    lines = ["born,pain,birth,y"]
    for row in rows:
        pain, birth = ["None", "Mild", "Severe"][row % 3], ["term", "term.", "early", "Term"][row % 4]
        lines.append(f"01-Mar-{(80 + row) % 100:02},{pain},{birth},{'yes' if row % 3 == 0 or row > 30 else 'no'}")
    Path(name).write_text("\n".join(lines) + "\n")


def call(*words):
    subprocess.run([sys.executable, "-m", "quorate", *words], check=True)


if __name__ == "__main__":
    write_table("t.csv", range(40))
    write_table("new.csv", range(0, 40, 3))
    for name, task, program, workers in (
        ("table", TABLE, "synchronous_sgd", 1),
        ("vertical", VERTICAL, "vertical_split_learning", 2),
    ):
        Path(f"{name}.toml").write_text(RECIPE.format(task=task, program=program, workers=workers))
        call("run", f"{name}.toml", "--data", ".", "--out", name)
        code = (
            "from pathlib import Path; import numpy; from quorate.runs import final_model as f;"
            f"m = f.load(Path('{name}')); x = m.task.read_rows(Path('new.csv')).x;"
            f"numpy.savetxt('{name}.txt', f.outputs(m, x).numpy(), '%.6f')"
        )
        subprocess.run([sys.executable, "-c", code], check=True)
