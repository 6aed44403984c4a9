"""A target such as an accuracy of 0.95: when each run reached it, and at what cost."""

from __future__ import annotations

import html
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from quorate.core import metrics, units
from quorate.core.errors import QuorateError, suggestion
from quorate.runs.report.figures import PAINT, Picture, empty_figure
from quorate.runs.report.run_record import KINDS, RunRecord

_TARGET = re.compile(r"\s*([^\s<>=:]+)\s*([<>]?=|[:<>])\s*(-?[0-9]*[.,]?[0-9]+(?:[eE][-+]?[0-9]+)?)\s*(%)?\s*")
_ACCURACY = ("accuracy", "acc")
_NO_MEASURES = {"step", "clock_seconds", "wall_seconds", "bytes", "ranks"}
_MODES = {">": "max", "<": "min"}
_OF_CLIENTS = ("clients_mean", "clients_worst_decile", "clients_best_decile")


@dataclass(frozen=True)
class Target:
    """A metric in `metrics.jsonl` and the level that it has to reach.

    Args:
        mode: "max" if values at or above the level reach it, "min" if values at or below do; "auto": the metric's own
            direction.
    """

    measure: str
    level: float
    mode: str = field(default="auto", compare=False)

    @classmethod
    def parse(cls, text: str, mode: str | None = None) -> Target:
        """Parse `accuracy=0.95`, or `accuracy >= 95 %` and `cost <= 3`, which also give the direction.

        Args:
            mode: the metric's direction, "min" or "max", if the user gives it separately.

        Raises:
            QuorateError: if it is of another form, or contradicts the mode.
        """
        match = _TARGET.fullmatch(text)
        if match is None:
            raise QuorateError(f"`{text}` is not a target", "--target accuracy=0.95")
        measure, level = match[1], float(match[3].replace(",", "."))
        is_percentage = match[4] or (level > 1 and measure.lower() in _ACCURACY)
        written = _MODES.get(match[2][0], mode or "auto")
        if mode not in (None, "auto", written):
            raise QuorateError(f"the target `{text}` contradicts the mode `{mode}`", "leave out the mode")
        return cls(measure, level / 100 if is_percentage else level, written)

    def with_direction(self, declared: Mapping[str, bool] | None = None) -> Target:
        """Return the target with the mode "min" or "max".

        Args:
            declared: directions that the task's metrics declare, by name.

        Raises:
            RecipeError: if the metric's direction is unknown.
        """
        higher = metrics.higher_is_better(self.measure, self.mode, declared)
        if higher is None:
            above, below = (f"--target '{self.measure}{sign}{self.level:g}'" for sign in (">=", "<="))
            raise metrics.ask_for_direction(self.measure, above, below)
        return replace(self, mode=metrics.to_mode(higher))

    def found_in(self, records: Sequence[RunRecord]) -> Target:
        """Return the target with its metric named as in the runs' records; `loss` means the test loss.

        Raises:
            QuorateError: if no run has such a metric, or its direction is unknown.
        """
        known = sorted({name for record in records for point in record.metrics for name in point} - _NO_MEASURES)
        wanted = self.measure.lower()
        for name in (wanted, f"test_{wanted}", "accuracy" if wanted in _ACCURACY else wanted):
            for each in known:
                if each in (self.measure, name) or each.lower() == name:
                    return replace(self, measure=each).with_direction(_collect_directions(records))
        nearest = suggestion(self.measure, known) if known else None
        raise QuorateError(f"no run has a metric `{self.measure}`, which --target names", nearest)

    def __str__(self) -> str:
        return f"{self.measure} {self.level:g}"

    def is_reached_by(self, value: float | None) -> bool:
        """Return whether a value of the metric reaches the target; None does not."""
        falls = (self if self.mode in _MODES.values() else self.with_direction()).mode == "min"
        return value is not None and (value <= self.level if falls else value >= self.level)

    def cost(self, record: RunRecord, key: str) -> float | None:
        """Return a run's `clock_seconds` or `bytes` at the first evaluation that reached the target; None: none did."""
        return next((point.get(key) for point in record.metrics if self.is_reached_by(point.get(self.measure))), None)

    def least_cost(self, record: RunRecord, key: str) -> float | None:
        """Return a lower bound of `cost`.

        The bound is the run's `clock_seconds` or `bytes` at the evaluation before it reached the target.

        The run may have reached the target at any step after that evaluation. It equals `cost` if there is no step in
        between.
        """
        before: Mapping[str, float] = {"step": 0.0, key: 0.0}
        for point in record.metrics:
            if self.is_reached_by(point.get(self.measure)):
                return (point if point["step"] <= before["step"] + 1 else before).get(key)
            if self.measure in point:
                before = point
        return None


def _collect_directions(records: Sequence[RunRecord]) -> dict[str, bool]:
    """Return whether higher is better for each metric, as the runs have stored it."""
    found = [record.facts.get("higher_is_better") for record in records]
    for comparison in (record.facts.get("comparison") for record in records):
        if isinstance(comparison, Mapping) and "rises" in comparison:
            found.append(dict.fromkeys(_OF_CLIENTS, comparison["rises"]))
    return metrics.join_directions(found)


def waiting_fraction(record: RunRecord) -> float | None:
    """Return the fraction of all workers' time that they spent waiting; None without a trace."""
    if record.trace is None or not record.trace.workers or not record.trace.seconds:
        return None
    total = sum(worker.waiting_seconds for worker in record.trace.workers)
    return min(1.0, total / (record.trace.seconds * len(record.trace.workers)))


def draw_time_to_target(records: Sequence[RunRecord], names: Sequence[str], target: Target) -> Picture:
    """Draw when each run reached a target, and how its workers spent their time."""
    title = f"Time and traffic until {target}"
    times = [target.cost(record, "clock_seconds") for record in records]
    reached = [value for value in times if value is not None]
    if not reached:
        return Picture(title, None, f"There is nothing to draw: no run reached {target}.")
    order = sorted(range(len(records)), key=lambda i: (times[i] is None, times[i] or 0.0), reverse=True)
    labels = [html.escape(names[i]) for i in order]
    figure = empty_figure(height=150 + 34 * len(records))
    figure.set_subplots(rows=1, cols=3, shared_yaxes=True, horizontal_spacing=0.03)
    unit = units.unit_of_seconds(max(reached))
    counts = [target.cost(record, "bytes") for record in records]
    size = units.unit_of_bytes(max(count or 0.0 for count in counts))
    for column, key, values, sign, worth in (
        (1, "clock_seconds", times, unit.sign, unit.worth),
        (2, "bytes", counts, size.sign, size.worth),
    ):
        drawn = [None if values[i] is None else float(values[i] or 0.0) / worth for i in order]
        resolution = [((values[i] or 0.0) - (target.least_cost(records[i], key) or 0.0)) / worth for i in order]
        error = {"symmetric": False, "array": [0.0] * len(order), "arrayminus": resolution, "color": "#888"}
        hover = f"%{{y}}<br>%{{x:.4g}} {sign}<extra></extra>"
        figure.add_bar(
            x=drawn, y=labels, orientation="h", marker_color="#0072b2", hovertemplate=hover, showlegend=False,
            error_x=error, row=1, col=column,
        )  # fmt: skip
    for kind in KINDS:
        share = [_time_fraction(records[i], kind) for i in order]
        figure.add_bar(
            x=share, y=labels, orientation="h", marker_color=PAINT[kind], name=kind,
            hovertemplate=f"%{{y}}<br>{kind}: %{{x:.1%}}<extra></extra>", row=1, col=3,
        )  # fmt: skip
    figure.update_layout(barmode="stack")
    figure.update_xaxes(title_text=f"clock ({unit.sign})", row=1, col=1)
    figure.update_xaxes(title_text=f"bytes sent ({size.sign})", row=1, col=2)
    figure.update_xaxes(title_text="percentage of the workers' time", tickformat=".0%", row=1, col=3)
    figure.update_yaxes(automargin=True)
    missing = [names[i] for i in range(len(records)) if times[i] is None]
    reading = (
        f"Left: the run's clock at the first evaluation that reached {target}; a thin line goes back to the evaluation"
        " before, if there are steps in between. Middle: the bytes sent until then. The fastest run is at the top."
        " Right: the workers' time over the whole run; sending may overlap computing, so the percentages can add up to"
        " more than 100 %."
    )
    if missing:
        reading += f" Never reached it: {', '.join(missing)}."
    return Picture(title, figure, reading)


def _time_fraction(record: RunRecord, kind: str) -> float:
    """Return the fraction of all workers' time that they spent on `kind`: computing, sending or waiting."""
    if record.trace is None or not record.trace.workers or not record.trace.seconds:
        return 0.0
    total = sum(getattr(worker, f"{kind}_seconds") for worker in record.trace.workers)
    return float(total / (record.trace.seconds * len(record.trace.workers)))
