"""A run ends with at most ten lines besides warnings, and `--details` prints the rest."""

import polars
import pytest
from sklearn.datasets import load_breast_cancer

import quorate
from quorate.cli.inspect import report
from quorate.runs.result_text import describe_briefly, describe_in_full

NOISE = {"clip_norm": 1.0, "noise_multiplier": 0.1, "ledger": "ledger.jsonl"}
FEDERATION = {"program": {"name": "federated", "rounds": 2}, "optimizer": {"name": "adam"}}
CASES = {
    "federation": FEDERATION,
    "private": FEDERATION | {"privacy": NOISE, "selection": {"name": "poisson"}},
    "regression": {"program": {"name": "regression"}},
}
EVENTFUL = {
    "ended_early": "the budget is spent",
    "spent_max_epsilon": True,
    "not_measured": {"f1": "it has failed"},
    "diagnosis": {"sentence": "Accuracy 0.5.", "why": "A smaller rate helps.", "hint": "lr = 0.1"},
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_long_results_are_shortened_and_keep_their_warnings(case, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    x, y = load_breast_cancer(return_X_y=True)
    sites = polars.Series([f"site {row % 4}" for row in range(len(y))])
    polars.DataFrame(x[:, 3:12]).with_columns(kind=y, site=sites).write_csv("table.csv")
    task = {"name": "table", "file": "table.csv", "target": "kind", "owner": "site"}
    run = quorate.run({"workers": 4, "task": task, **CASES[case]}, data=".", out="run")
    for facts in (run.facts, run.facts | EVENTFUL):
        full = describe_in_full(run.result, facts, None)
        brief = describe_briefly(run.result, facts, None)
        assert sum(not line.startswith("warning: ") for line in brief) <= 10
        assert {line for line in full if line.startswith(("warning: ", "epsilon", "not covered"))} <= set(brief)
        assert brief[-1] == "report: run/report.html"
    assert brief[-2] == "more:   quorate report run --details"
    assert ("of 9 terms, all are in coefficients.csv" in "".join(brief)) == (case == "regression")
    capsys.readouterr()
    report([run.folder], details=True)
    assert capsys.readouterr().out.splitlines() == repr(run).splitlines()
