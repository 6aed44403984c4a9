"""Outlier scores: how far each worker's update is from the aggregate, over the steps of a run."""

from __future__ import annotations

from typing import Any

import numpy as np

from quorate.core.jsonl import read_records
from quorate.core.units import count
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.run_record import RunRecord

NAMED = 8  # workers with a line of their own, those of the highest scores
MOST = 1e6  # larger scores, and those of NaN or infinity, are drawn as this


def pictures(record: RunRecord) -> list[Picture]:
    """Draw the outlier scores of a run's workers; [] if it has none.

    Raises:
        DataError: if a file of scores is damaged.
    """
    paths = sorted(record.folder.glob("suspects*.jsonl"))
    lines = [line for path in paths for line in read_records(path, _parse_scores, "does not hold outlier scores")]
    lines.sort(key=lambda line: line["step"])
    return [_draw_scores(lines, _malicious_ranks(record))] if lines else []


def _malicious_ranks(record: RunRecord) -> list[int]:
    """Return the workers that carry out the run's simulated attack."""
    ranks = record.facts.get("hostile")
    return [rank for rank in ranks if isinstance(rank, int)] if isinstance(ranks, list) else []


def _parse_scores(line: dict[str, Any]) -> dict[str, Any]:
    """Parse one line of outlier scores, with large and missing scores capped at `MOST`."""
    scores = {int(rank): MOST if each is None else min(float(each), MOST) for rank, each in line["scores"].items()}
    return {"step": int(line["step"]), "scores": scores}


def _draw_scores(lines: list[dict[str, Any]], malicious: list[int]) -> Picture:
    """Draw the outlier scores over the steps.

    The most suspicious workers get a line each, and the rest are shown by their median.
    """
    by_rank: dict[int, dict[int, float]] = {}
    for line in lines:
        for rank, score in line["scores"].items():
            of_rank = by_rank.setdefault(rank, {})
            of_rank[line["step"]] = max(score, of_rank.get(line["step"], 0.0))
    typical = {rank: float(np.median(list(of_rank.values()))) for rank, of_rank in by_rank.items()}
    worst = sorted(typical, key=lambda rank: -typical[rank])
    named = sorted(worst, key=lambda rank: rank not in malicious)[:NAMED]
    figure = empty_figure(height=340)
    others = [rank for rank in worst if rank not in named]
    if others:
        steps = sorted({step for rank in others for step in by_rank[rank]})
        known = [by_rank[rank] for rank in others]
        middle = [float(np.median([each[step] for each in known if step in each])) for step in steps]
        figure.add_scatter(x=steps, y=middle, name=f"median of {count(len(others))} others", line_color="#9aa1ab")
    for place, rank in enumerate(named):
        x, y = list(by_rank[rank]), list(by_rank[rank].values())
        name = f"worker {rank}{' (malicious)' if rank in malicious else ''}"
        figure.add_scatter(x=x, y=y, name=name, line_color=COLOURS[place % len(COLOURS)])
    figure.update_xaxes(title_text="step")
    figure.update_yaxes(title_text="score", type="log")
    first, second = worst[0], worst[1] if len(worst) > 1 else worst[0]
    reading = (
        "Distance of each worker's update from the aggregated update, relative to the median worker: about 1 for an"
        f" ordinary worker. Worker {first} has the highest median score, {typical[first]:.3g}, then"
        f" worker {second} with {typical[second]:.3g}. A high score is no proof: honest workers with rare data have"
        " high scores, too, and a subtle attack has low ones."
        f" NaN, infinity and scores above {MOST:g} are drawn as {MOST:g}."
    )
    if malicious:
        found = len(set(worst[: len(malicious)]) & set(malicious))
        reading += (
            f" Of the malicious workers of this run's attack, {count(found)} of {count(len(malicious))} are among the"
            f" {count(len(malicious))} with the highest scores."
        )
    return Picture("Outlier scores", figure, reading)
