from __future__ import annotations

import io
import json

from rich.console import Console

from quorate.runs.report.run_record import load
from quorate.runs.report.table import cells, comparison, titles
from tests.runs.report.runs import DIGEST, write_run


def best(rows) -> list[tuple[int, str]]:
    return [(i, title) for i, row in enumerate(rows) for title, cell in zip(titles(), row, strict=True) if cell.best]


def shown(folders, width=100) -> str:
    console = Console(file=io.StringIO(), width=width)
    console.print(comparison(folders))
    return console.file.getvalue()


def test_the_best_of_each_column_is_marked(tmp_path):
    slow = load(write_run(tmp_path / "slow", steps=30))
    fast = load(write_run(tmp_path / "fast", steps=30, speed=2, bytes_per_step=10**6))
    assert best(cells([slow, fast])) == [(0, "bytes"), (1, "accuracy"), (1, "loss"), (1, "clock")]


def test_differences_that_may_be_due_to_the_seed_are_not_ranked(tmp_path):
    folders = [write_run(tmp_path / name, steps=30, speed=speed) for name, speed in (("a", 1), ("b", 2))]
    assert "with one run each, a difference can be luck: --seeds 5" in shown(folders)
    for seed, folder in enumerate(folders):
        (folder / "recipe.toml").write_text(f"seed = {seed}\nworkers = 2\n")
        facts = json.loads((folder / "run.json").read_text())
        (folder / "run.json").write_text(json.dumps(facts | {"seed": seed}))
    assert best(cells(list(map(load, folders)))) == [(1, "clock")]
    assert "runs that differ only in their seed are not ranked" in shown(folders)


def test_unfinished_runs_and_different_clocks_are_not_ranked(tmp_path):
    a = load(write_run(tmp_path / "a", steps=30))
    b = load(write_run(tmp_path / "b", steps=40, engine="processes"))
    killed = load(write_run(tmp_path / "c", steps=2, status="running", result=None))
    assert best(cells([a, b, killed])) == [(0, "wall"), (0, "bytes"), (1, "accuracy"), (1, "loss")]


def test_single_run_has_no_best_mark(tmp_path):
    assert best(cells([load(write_run(tmp_path / "a"))])) == []


def test_the_terminal_shows_the_same_numbers(tmp_path):
    text = shown([write_run(tmp_path / "a", steps=30), write_run(tmp_path / "b", steps=30, speed=2)])
    for expected in ("accuracy", "720 ms", "360 ms*", "8.08 MB", DIGEST[:8], "* best of the finished runs"):
        assert expected in text


def test_runs_without_an_accuracy_have_no_column_for_it(tmp_path):
    regression, other = write_run(tmp_path / "a", steps=30), write_run(tmp_path / "b", steps=30)
    lines = [json.loads(line) for line in (regression / "metrics.jsonl").read_text().splitlines()]
    without = [{name: value for name, value in line.items() if name != "accuracy"} for line in lines]
    (regression / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in without))
    facts = json.loads((regression / "run.json").read_text())
    facts["result"]["accuracy"] = None
    (regression / "run.json").write_text(json.dumps(facts))
    assert "accuracy" not in shown([regression])
    assert "accuracy" in shown([regression, other])


def test_an_unfinished_run_without_numbers_is_listed(tmp_path):
    folder = write_run(tmp_path / "a", steps=0, status="failed", result=None, with_trace=False)
    assert "a (failed)" in shown([folder])


def test_names_can_not_steer_the_terminal(tmp_path):
    text = shown([write_run(tmp_path / "[red]x", status="\x1b[2Jgone", result=None)])
    assert "[red]x (?[2Jgone)" in text
    assert "\x1b" not in text


def test_runs_with_different_objectives_are_named(tmp_path):
    folders = [write_run(tmp_path / name, objective=name) for name in ("samples", "workers")]
    text = " ".join(shown(folders).split())
    assert "workers: all workers count equally; in the other runs, by their numbers of samples" in text
    assert "count equally" not in shown(folders[:1] * 2)
