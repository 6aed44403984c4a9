"""Proofs on encrypted data in a real federation of four hospitals.

The four tables of the UCI Heart Disease data (Janosi, Steinbrunn, Pfisterer and Detrano; `heart/` in the folder of data
sets) stay with four processes, which connect to a server without data over TLS on one machine. They train a logistic
regression on the first ten columns for 12 rounds, in batches of 32, and hold out a fifth of their rows. The commands
are those of the manual. `--quick` has 2 rounds.

Reading: The same recipe with plain updates, with secure aggregation, and with encrypted proofs. Accuracy is the mean
over the hospitals' held-out rows. All hospitals are honest, so none should be excluded. Traffic and time cover all 12
rounds; times include starting the processes and agreeing on the columns.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from safetensors.torch import load_file

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.network.identity import provisioning

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
HEADER = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,sick"
METHODS = {"plain updates": "false", "secure aggregation": "true", "encrypted proofs": '"encrypted_proofs"'}
RECIPE = """\
workers = 4
task = {{name = "table", file = "heart.csv", target = "sick", model = "linear"}}
program = {{name = "federated", rounds = {rounds}, cohort = 4, quorum = 4, batch = 32, held_out = 0.2}}
optimizer = {{name = "sgd", lr = 0.1}}
privacy = {{secure_aggregation = {method}}}
record = {{metrics = 1}}
"""


def write_table(source: Path, target: Path) -> None:
    """Write a hospital's file as CSV. A question mark, and a cholesterol of 0, are missing values."""
    lines = [HEADER]
    for line in source.read_text().split():
        cells = line.split(",")
        known = ["" if cell == "?" or (place == 4 and float(cell) == 0) else cell for place, cell in enumerate(cells)]
        lines.append(",".join([*known[:10], "yes" if float(cells[-1]) else "no"]))
    target.parent.mkdir()
    target.write_text("\n".join(lines) + "\n")


def run_federation(folder: Path, tables: Path, recipe: str) -> float:
    """Run a server and the hospitals in a new folder until all have ended, and return the seconds."""
    folder.mkdir()
    (folder / "recipe.toml").write_text(recipe)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    provisioning.init(folder / "net", hosts=[f"127.0.0.1:{port}"], port=port)
    commands = [["serve", "recipe.toml", "--identity", "net", "--out", "run", "--address", f"127.0.0.1:{port}"]]
    for name in HOSPITALS:
        provisioning.invite(folder / "net", name, folder / f"{name}.json")
        commands.append(["join", f"{name}.json", "recipe.toml", "--data", str(tables / name), "--home", name])
    began, environment = time.perf_counter(), os.environ | {"OMP_NUM_THREADS": "1"}
    with (folder / "log").open("w") as log:
        processes = [
            subprocess.Popen(
                [sys.executable, "-m", "quorate", "federation", *command],
                cwd=folder,
                env=environment,
                stdout=log,
                stderr=log,
            )
            for command in commands
        ]
    try:
        if any(process.wait(600) for process in processes):
            raise SystemExit((folder / "log").read_text()[-2000:])
    finally:
        for process in processes:
            process.kill()
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    rounds = 2 if parser.parse_args().quick else 12
    data = data_folder()
    if data is None or not (data / "heart").is_dir():
        skip("the folder of data sets has no `heart`")
        return
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        for name in HOSPITALS:
            write_table(data / "heart" / f"processed.{name}.data", root / name / "heart.csv")
        for number, (method, setting) in enumerate(METHODS.items()):
            seconds = run_federation(root / str(number), root, RECIPE.format(rounds=rounds, method=setting))
            where = root / str(number) / "run"
            result = json.loads((where / "run.json").read_text())["result"]
            metrics = [json.loads(line) for line in (where / "metrics.jsonl").read_text().splitlines()]
            plain, own = (load_file(each / "parameters.safetensors") for each in (root / "0" / "run", where))
            difference = max(float((own[name] - plain[name]).abs().max()) for name in plain)
            for column, value, unit, text in (
                ("accuracy", 100 * metrics[-1]["clients_mean"], "%", ""),
                ("largest difference from plain parameters", difference, "", f"{difference:.0e}" if number else "0"),
                ("uploads checked", sum(line.get("checked", 0) for line in metrics), "", ""),
                ("hospitals excluded", len(result.get("excluded", ())), "", ""),
                ("traffic", result["bytes"] / 1e6, "MB", ""),
                ("time", seconds, "s", ""),
            ):
                figure(f"{method}: {column}", value, unit=unit, table="updates", row=method, column=column, text=text)


if __name__ == "__main__":
    run(main)
