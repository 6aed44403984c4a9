"""The top of a report: how good the model is compared with its baselines, and why."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core import units
from quorate.runs.report.markup import macros
from quorate.runs.report.run_record import RunRecord

_LABELS = {"a constant guess": "constant baseline"}  # by their keys in `run.json`
AT_CHANCE = 0.05  # skill of a model that is no better than a constant guess
_CLASSES = 20  # columns of the table of classes
_TEMPLATE = "runs/report/templates/diagnosis.html"


def verdict(record: RunRecord) -> str:
    """Return the diagnosis of a run as HTML; "" if its folder holds none."""
    found = record.facts.get("diagnosis")
    if not isinstance(found, dict) or not isinstance(found.get("sentence"), str):
        return ""
    skill = found.get("skill")
    is_useless = isinstance(skill, int | float) and skill <= AT_CHANCE
    kind = "bad" if found.get("cause") is not None else "open" if is_useless else "good"
    return str(macros(_TEMPLATE).verdict(kind, found["sentence"], found.get("why"), found.get("hint")))


def baselines(record: RunRecord) -> str:
    """Return HTML that compares the run's result with its baselines and lists each worker's classes; "" if unknown."""
    found = record.facts.get("diagnosis")
    if not isinstance(found, dict) or not isinstance(found.get("values"), dict):
        return ""
    values = {
        _LABELS.get(name, str(name)): value for name, value in found["values"].items() if isinstance(value, int | float)
    }
    tried = found.get("experiments")
    for each in tried if isinstance(tried, list) else ():
        if isinstance(each, dict) and isinstance(each.get("value"), int | float):
            values[f"experiment, seed {each.get('seed')}: {each.get('change')}"] = each["value"]
    if len(values) < 2:
        return ""
    measure = str(found.get("measure")).replace("test_", "").replace("_", " ").replace("auc", "AUC")
    bars, who = _bars(values, is_share=measure == "accuracy"), "client" if record.federated else "worker"
    charts = [(bars, _baselines_caption(found, measure))]
    compared = found.get("table_baselines")
    if isinstance(compared, dict) and isinstance(compared.get("values"), dict):
        scores = {name: value for name, value in compared["values"].items() if isinstance(value, int | float)}
        caption = str(compared.get("caption"))
        if compared.get("warning"):
            caption += f" Warning: {compared['warning']}."
        charts.append((_bars(scores, is_share=False), caption))
    return str(macros(_TEMPLATE).baselines(charts, who, *_class_count_table(found, who)))


def _baselines_caption(found: Mapping[str, Any], measure: str) -> str:
    text = (
        f"The {measure} on the test data. The constant baseline ignores the inputs, and predicts the"
        " majority class or the mean of the training data."
    )
    if found.get("samples"):
        text += (
            f" The diagnosis has trained the model again, with about {units.count(found['samples'])} per-sample"
            " gradients."
        )
    return text


def _bars(values: Mapping[str, float], is_share: bool) -> list[tuple[str, str, float]]:
    """Return the name, the formatted value and the width in per cent of each bar."""
    largest, write = (1.0, units.share) if is_share else (max([*values.values(), 1e-30]), units.plain)
    return [(name, write(value), max(0.0, min(100.0, 100 * value / largest))) for name, value in values.items()]


def _class_count_table(found: Mapping[str, Any], who: str) -> tuple[list[str], list[list[str]]]:
    """Return the headings and rows of the table of samples by worker and class; empty lists if they are unknown."""
    rows = found.get("classes")
    if not isinstance(rows, list) or not all(isinstance(row, list) for row in rows):
        return [], []
    width = min(_CLASSES, max(map(len, rows), default=0))
    counts = [[units.count(each) if isinstance(each, int) else "" for each in row[:width]] for row in rows]
    return [f"{who}, class", *map(str, range(width))], [[str(number), *row] for number, row in enumerate(counts)]
