"""The lines with which a run ends: in full, or shortened to fit on a screen."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.files import quote_path
from quorate.core.metrics import _drop_class_metrics
from quorate.core.run_facts import is_simulated
from quorate.runs.workload import workload_for_run

MAX_LINES = 10
"""The number of lines of a brief result, besides warnings."""


def describe_in_full(result: Mapping[str, Any], facts: Mapping[str, Any], seconds: float | None) -> list[str]:
    """Return all lines of a run's result; see `quorate.runs.result.summary`."""
    where = Path(result["run"])
    workload = workload_for_run(facts)
    costs = (result.get("costs") or {}).get("worker") or {}
    computing = (costs.get("computing_seconds") or 0.0) * costs.get("machines", 0)
    lines = [_describe_metrics(result, facts), _describe_costs(result, facts, seconds)]
    alone = workload.faster_alone(result["clock_seconds"], computing, facts["workers"])
    if alone:
        lines.append(alone)
    return [
        *lines,
        *workload.outcome(where, facts),
        *_describe_early_end(where, facts),
        *describe_diagnosis(facts),
        *_list_warnings(where, facts),
        f"run:    {where}",
        _locate_report(where, facts),
    ]


def describe_briefly(result: Mapping[str, Any], facts: Mapping[str, Any], seconds: float | None) -> list[str]:
    """Return at most `MAX_LINES` lines of a run's result, and all warnings. If there is more, a line says where."""
    full = describe_in_full(result, facts, seconds)
    if sum(not _is_warning(line) for line in full) <= MAX_LINES:
        return full
    where = Path(result["run"])
    opening = full[:2]
    if not _list_metrics(result, facts):
        opening = ["; ".join(opening)]
    diagnosis = " ".join(describe_diagnosis(facts))
    early_end = "; ".join(_describe_early_end(where, facts))
    opening += filter(None, (diagnosis, early_end))
    closing = [f"more:   quorate report {quote_path(where)} --details", _locate_report(where, facts)]
    room = MAX_LINES - len(opening) - len(closing)
    specific = workload_for_run(facts)._summarize(where, facts, room)
    results = [line for line in specific if not _is_warning(line)]
    warnings = [line for line in specific if _is_warning(line)]
    return [*opening, *results[:room], *warnings, *_list_warnings(where, facts), *closing]


def describe_diagnosis(facts: Mapping[str, Any]) -> list[str]:
    """Return the verdict, explanation and hint of a run's stored diagnosis."""
    found = facts.get("diagnosis") or {}
    lines = [found[name] for name in ("sentence", "why") if found.get(name)]
    if lines and found.get("table_baselines"):
        lines[0] += f" {found['table_baselines']['sentence']}"
    if found.get("hint"):
        lines.append(f"hint: {found['hint']}")
    return lines


def _is_warning(line: str) -> bool:
    return line.startswith("warning: ")


def _list_metrics(result: Mapping[str, Any], facts: Mapping[str, Any]) -> list[str]:
    metrics = {"accuracy": result["accuracy"]} | result.get("metrics", {})  # runs of version 0.1 have no `metrics`
    if facts.get("federated"):  # epsilons are no test metrics, and have lines of their own
        metrics = {name: value for name, value in metrics.items() if name not in ("epsilon", "example_epsilon")}
    values = [*_drop_class_metrics(metrics).items(), ("loss", result["loss"])]
    return [f"test {' '.join(name.split())} {value:.4f}" for name, value in values if value is not None]


def _describe_metrics(result: Mapping[str, Any], facts: Mapping[str, Any]) -> str:
    if facts.get("scored"):
        return f"no training: the sites scored the model on {facts['scored']}"
    steps, workers = ("rounds", "clients") if facts.get("federated") else ("steps", "workers")
    done = "fitted" if facts.get("workload") == "regression" else "trained"
    metrics = ", ".join(_list_metrics(result, facts))
    return f"{metrics or done} after {result['steps']} {steps} of {facts['workers']} {workers}"


def _describe_costs(result: Mapping[str, Any], facts: Mapping[str, Any], seconds: float | None) -> str:
    clock = "virtual" if is_simulated(facts) else "real"
    parts = [f"{result['clock_seconds']:.3f} {clock} seconds", f"{result['bytes'] / 1e6:.3f} MB sent"]
    if seconds is None:
        work = "evaluation" if facts.get("scored") else "training"
        parts.append(f"{result['wall_seconds']:.1f} s of {work}")
    else:
        parts.append(f"{seconds:.1f} s wall time")
    if facts.get("tokens_per_second"):
        parts.append(f"{facts['tokens_per_second']:,.0f} tokens/s")
    return ", ".join(parts)


def _describe_early_end(where: Path, facts: Mapping[str, Any]) -> list[str]:
    lines = []
    if facts.get("ended_early"):
        lines.append(f"ended early: {facts['ended_early']}")
    if facts.get("spent_max_epsilon"):
        recipes = str(where / "recipe.toml")
        if facts["engine"] == "federation" and not facts.get("here"):
            recipes += " and the recipes of all clients"
        lines.append(f"to continue, raise `max_epsilon` in {recipes}, then: quorate resume {quote_path(where)}")
    return lines


def _list_warnings(where: Path, facts: Mapping[str, Any]) -> list[str]:
    """Return warnings of skipped or changed samples, of a better baseline, and of optimistic or missing metrics."""
    texts = []
    if facts.get("skipped"):
        from quorate.tasks.data.damaged import format_skipped

        texts += [f"left out: {each}" for each in format_skipped(facts["skipped"])]
    if facts.get("changed_rows"):
        texts.append(facts["changed_rows"])
    if facts.get("selection_warning"):
        texts.append(facts["selection_warning"])
    compared = (facts.get("diagnosis") or {}).get("table_baselines") or {}
    if compared.get("warning"):
        texts.append(compared["warning"])
    missing = dict(facts.get("not_measured", {}))
    missing.pop("report", None)
    # A federation's server, or a cross-validation, needs no test data for the measures of its study.
    if missing.get("test data") == "there are none" and (where / "study.json").exists():
        del missing["test data"]
    texts += [f"not measured: {name}: {why}" for name, why in missing.items()]
    return [f"warning: {each}" for each in texts]


def _locate_report(where: Path, facts: Mapping[str, Any]) -> str:
    report = where / "report.html"
    problem = facts.get("not_measured", {}).get("report")
    if problem is None or report.exists():
        return f"report: {report}"
    return f"report: none, since {problem}; to write it: quorate report {quote_path(where)}"
