"""Accuracy of a federation whose hospitals save their tables in different formats.

One saves Windows-1252 with semicolons and decimal commas, one UTF-8 with a byte-order mark and another order of
columns, one a workbook with a title, and `Ja` and `Nein` for 1 and 0. Their clients and a server without data are
processes with secure aggregation, started by the commands that users type. All models predict for the same 3,000 new
patients.

`--quick` trains for 5 rounds instead of 15.

Reading: The model predicts whether a generated patient is sick. The hospitals' files differ in encoding, separators and
column order. `table` is Quorate's task for tabular data. The first two rows are baselines that train on one clean table
of all rows; logistic regression is that of scikit-learn. From the certificates to the predictions, the federation takes
five commands.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import polars as pl
import tomli_w
import xlsxwriter
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import quorate
from benchmarks.support.figures import figure, run

ROWS = (1_500, 1_000, 2_000)
CLEAN, PORT = "all.csv", 19_093
YES_NO = {"values": {"Ja": "1", "Nein": "0"}}
RECIPE: dict[str, Any] = {
    "workers": 3,
    "task": {"name": "table", "file": "patients.*", "target": "sick"},
    "program": {"name": "federated", "rounds": 15, "cohort": 3, "epochs": 2, "batch": 32},
    "optimizer": {"name": "adam", "lr": 0.005},
    "privacy": {"secure_aggregation": True},
    "comparison": {"clients": 0},
}
ORDER = ("pressure", "sick", "ward", "patient", "crp", "smoker", "weight", "age")


def patients(rows: int, seed: int) -> pl.DataFrame:
    """Return clean rows, of which 80 % can be predicted."""
    generator = np.random.default_rng(seed)
    age, smoker = generator.normal(55, 15, rows).clip(18, 95).round(), generator.integers(0, 2, rows)
    weight = (generator.normal(75, 13, rows) + 5 * smoker).round(1)
    pressure, crp = (generator.normal(100 + age / 2, 12)).round(), generator.lognormal(1, 0.8, rows).round(2)
    ward = generator.choice(["S\u00fcd", "Nord", "K\u00fcste"], rows)
    risk = 0.07 * (age - 55) + 0.05 * (pressure - 128) + 1.2 * smoker + 0.03 * (weight - 75) + 0.9 * (ward == "Nord")
    sick = (risk + 1.2 * np.log(crp) - 2.1 + generator.logistic(0, 1, rows) > 0).astype(int)
    names = {"patient": np.arange(rows) + 10_000 * seed, "age": age.astype(int), "weight": weight}
    rest = {"pressure": pressure.astype(int), "crp": crp, "ward": ward, "smoker": smoker, "sick": sick}
    return pl.DataFrame(names | rest)


def write(folder: Path) -> None:
    """Write the table of each hospital, as its program saves it, and one with new patients."""
    north, south, west = (patients(rows, seed) for seed, rows in enumerate(ROWS, start=1))
    for name in ("north", "south", "west"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    german = north.select(pl.all().cast(pl.String).str.replace(".", ",", literal=True))
    (folder / "north" / "patients.csv").write_bytes(german.write_csv(separator=";").encode("cp1252"))
    (folder / "south" / "patients.csv").write_bytes(south.select(ORDER).write_csv().encode("utf-8-sig"))
    workbook(west, folder / "west" / "patients.xlsx", "Klinik West, Stand 31.5.2024")
    workbook(new_patients().drop("sick"), folder / "new.xlsx")
    pl.concat([north, south, west]).write_csv(folder / CLEAN)
    for where, names in ((folder / "west", ("sick", "smoker")), (folder, ("smoker",))):
        (where / "site.toml").write_text(tomli_w.dumps({"columns": dict.fromkeys(names, YES_NO)}))


def new_patients() -> pl.DataFrame:
    """Return those for whom all models predict."""
    return patients(3_000, 9)


def workbook(table: pl.DataFrame, path: Path, title: str = "") -> None:
    """Write a workbook with a title, and `Ja` and `Nein` for 1 and 0."""
    with xlsxwriter.Workbook(path) as book:
        sheet, first = book.add_worksheet("Tabelle1"), 2 if title else 0
        if title:
            sheet.write(0, 0, title)
        sheet.write_row(first, 0, table.columns)
        yes_no = {
            name: pl.col(name).replace_strict({0: "Nein", 1: "Ja"}) for name in {"smoker", "sick"} & {*table.columns}
        }
        for number, row in enumerate(table.with_columns(**yes_no).iter_rows(), start=first + 1):
            sheet.write_row(number, 0, row)


def quorate_command(folder: Path, *words: str) -> subprocess.Popen[str]:
    """Start a command as users type it."""
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.Popen([sys.executable, "-m", "quorate", *words], cwd=folder, env=environment, text=True)


def federated(folder: Path) -> tuple[float, int]:
    """Train with all hospitals, and return the accuracy for the new patients, and the number of commands."""
    address = ("--host", f"localhost:{PORT}", "--port", str(PORT))
    for words in (("init", "net", *address), *(("invite", "net", name) for name in ("north", "south", "west"))):
        assert quorate_command(folder, "federation", *words).wait() == 0
    commands = [
        ("federation", "serve", "recipe.toml", "--identity", "net", "--out", "run"),
        *(
            ("federation", "join", f"net/invitations/{name}.json", "recipe.toml", "--data", name)
            for name in ("north", "south", "west")
        ),
    ]
    running = [quorate_command(folder, *words) for words in commands]
    try:
        assert [each.wait(900) for each in running] == [0] * 4
    finally:
        for each in running:
            each.kill()
    commands.append(("predict", "run", "new.xlsx", "--out", "predictions.csv"))
    assert quorate_command(folder, *commands[-1]).wait() == 0
    return accuracy(pl.read_csv(folder / "predictions.csv")["prediction"].to_numpy()), len(commands)


def pooled(folder: Path, recipe: dict[str, Any]) -> float:
    """Train the same model on the clean table alone."""
    task = recipe["task"] | {"file": CLEAN, "site": "none.toml"}
    alone = {key: each for key, each in recipe.items() if key != "privacy"}
    alone |= {"workers": 1, "task": task, "program": recipe["program"] | {"cohort": 1}}
    quorate.run(alone, data=folder, out=folder / "alone")
    new_patients().drop("sick").write_csv(folder / "new.csv")
    assert quorate_command(folder, "predict", "alone", "new.csv", "--out", "alone.csv").wait() == 0
    return accuracy(pl.read_csv(folder / "alone.csv")["prediction"].to_numpy())


def regression(folder: Path) -> float:
    """Fit logistic regression to the clean table."""
    train, test = (
        each.drop("patient", "sick").to_dummies("ward").to_numpy()
        for each in (pl.read_csv(folder / CLEAN), new_patients())
    )
    model = make_pipeline(StandardScaler(), LogisticRegression())
    return accuracy(model.fit(train, pl.read_csv(folder / CLEAN)["sick"].to_numpy()).predict(test))


def accuracy(predicted: np.ndarray) -> float:
    """Return the share of new patients for whom a prediction is right, in percent."""
    return round(100 * float((predicted == new_patients()["sick"].to_numpy()).mean()), 2)


def main() -> None:
    """Train all three models."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="5 rounds")
    recipe = RECIPE | {"program": RECIPE["program"] | ({"rounds": 5} if parser.parse_args().quick else {})}
    with TemporaryDirectory() as name:
        folder = Path(name)
        write(folder)
        (folder / "recipe.toml").write_text(tomli_w.dumps(recipe))
        alone, linear = pooled(folder, recipe), regression(folder)
        together, commands = federated(folder)
    place = {"table": "4,500 patients of three hospitals", "column": "accuracy on 3,000 new patients", "unit": "%"}
    figure("logistic regression", linear, row="logistic regression, clean table", **place)
    figure("pooled", alone, row="`table`, clean table", **place)
    figure("federated", together, round(min(alone, linear) - 0.5, 2), row="`table`, three hospitals", **place)
    figure("commands", commands, 8, at_least=False)


if __name__ == "__main__":
    run(main)
