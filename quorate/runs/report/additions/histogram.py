"""The distribution of an update's entries: magnitudes, shape, and the energy that top-k sparsification loses."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from quorate.core.jsonl import read_records
from quorate.core.units import count, plain
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.run_record import Floats, RunRecord

COLUMNS = 400  # at most so many steps are drawn: there are no more pixels
OUTERMOST, LARGEST_COUNT = 2000, 1 << 62  # number of a bin, and of entries
DENSITY_FROM, SIGMAS = 1e-7, 12.0  # of the picture of the shape


@dataclass(frozen=True)
class Distribution:
    """The histogram of one update's elements: one line of `histogram.jsonl`.

    Args:
        entries: the number of elements d; `zeros` of them are zero and in no bin.
        first: the number b of the first bin, which holds 2^(b / 2) <= |x| < 2^((b + 1) / 2).
        positive: the count of positive elements per bin; `negative` is the same for negative ones.
        sigma: standard deviation; NaN if it is not known, as is `kurtosis`.
        top: pairs (k, fraction of the energy in the k largest elements), in the file's order.
    """

    step: float
    entries: float
    zeros: float
    first: int
    positive: Floats
    negative: Floats
    sigma: float
    kurtosis: float
    top: tuple[tuple[float, float], ...]

    @property
    def edges(self) -> Floats:
        """The bins' limits: (m + 1,) for m bins."""
        return np.exp2(np.arange(self.first, self.first + len(self.positive) + 1) / 2)


def read(run: Path) -> tuple[Distribution, ...]:
    """Read the histograms of a run; () if it recorded none.

    Raises:
        DataError: if the file is damaged, other than by a last line that was cut short.
    """
    path = run / "histogram.jsonl"
    if not path.is_file():
        return ()
    hint = f"remove `{path}` to see the report without its updates"
    return read_records(path, _parse_distribution, "does not describe an update", hint)


def _parse_distribution(raw: Mapping[str, Any]) -> Distribution:
    """Validate a recorded histogram of an update's entries, and return it as a `Distribution`."""
    positive, negative = _parse_bin_counts(raw["positive"]), _parse_bin_counts(raw["negative"])
    step, entries, zeros = (_parse_count(raw[key]) for key in ("step", "entries", "zeros"))
    first = raw["first"]
    if (
        type(first) is not int
        or len(positive) != len(negative)
        or not -OUTERMOST <= first <= OUTERMOST + 1 - len(positive)
    ):
        raise ValueError("invalid bins")
    top = tuple((float(_parse_count(k)), _parse_statistic(energy)) for k, energy in raw["top"])
    return Distribution(
        step,
        entries,
        zeros,
        first,
        positive,
        negative,
        _parse_statistic(raw["sigma"]),
        _parse_statistic(raw["kurtosis"]),
        top,
    )


def _parse_count(value: Any) -> float:
    """Return a bounded non-negative integer as a float; raise `ValueError` for any other value."""
    if type(value) is not int or not 0 <= value <= LARGEST_COUNT:
        raise ValueError(f"not a valid count: {str(value)[:40]}")
    return float(value)


def _parse_bin_counts(values: Any) -> Floats:
    if not isinstance(values, list) or len(values) > 2 * OUTERMOST + 1:
        raise ValueError("invalid bins")
    return np.array([_parse_count(value) for value in values], dtype=np.float64)


def _parse_statistic(value: Any) -> float:
    """Return a finite, non-negative number as a float, and None as NaN; raise ValueError for anything else."""
    if value is None:
        return math.nan
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ValueError(f"not a valid statistic: {str(value)[:40]}")
    return float(value)


def pictures(record: RunRecord) -> list[Picture]:
    """Draw the histograms that a run has recorded of its updates."""
    return draw_distributions(read(record.folder))


def draw_distributions(noted: Sequence[Distribution]) -> list[Picture]:
    """Draw the magnitudes, the shape and the top-k energy loss of recorded updates; [] if there are none."""
    drawn = [each for each in noted if len(each.positive)]
    if not noted:
        return []
    if not drawn:
        text = "There is nothing to draw: every recorded update is zero."
        return [Picture("Magnitudes of the update's entries", None, text)]
    return [draw_magnitudes(drawn), draw_density(drawn), draw_top_k_loss(drawn)]


def draw_magnitudes(noted: Sequence[Distribution]) -> Picture:
    """Draw a heatmap of the percentage of an update's elements by step and magnitude."""
    noted = _subsample_steps(noted)
    first = min(each.first for each in noted)
    last = max(each.first + len(each.positive) for each in noted)
    z, signs = np.full((last - first, len(noted)), np.nan), np.full((last - first, len(noted)), np.nan)
    for column, each in enumerate(noted):
        both = each.positive + each.negative
        rows = slice(each.first - first, each.first - first + len(both))
        with np.errstate(divide="ignore", invalid="ignore"):
            z[rows, column] = np.where(both > 0, 100 * both / each.entries, np.nan)
            signs[rows, column] = 100 * each.positive / both
    centres = np.exp2((np.arange(first, last) + 0.5) / 2)
    figure = empty_figure(height=420)
    figure.add_heatmap(
        x=[each.step for each in noted],
        y=centres,
        z=np.log10(z),
        customdata=np.dstack([z, signs]),
        colorscale="Viridis",
        hoverongaps=False,
        colorbar=_log_colorbar(z),
        hovertemplate="step %{x}: %{customdata[0]:.3g} % of the entries near %{y:.2g},"
        "<br>of which %{customdata[1]:.3g} % are positive<extra></extra>",
    )
    figure.add_scatter(
        x=[each.step for each in noted],
        y=[each.sigma if each.sigma > 0 else None for each in noted],
        mode="lines",
        name="standard deviation",
        line={"color": "#d55e00", "width": 1.6},
        hovertemplate="%{y:.3g}<extra></extra>",
    )
    figure.update_xaxes(title_text="steps")
    figure.update_yaxes(title_text="|x|", type="log", exponentformat="power")
    figure.update_layout(hovermode="closest", showlegend=True)
    return Picture("Magnitudes of the update's entries", figure, _magnitudes_caption(noted))


def _log_colorbar(z: Floats) -> dict[str, Any]:
    """Return the colour bar settings for percentages on a logarithmic scale."""
    low, high = math.floor(np.nanmin(np.log10(z))), math.ceil(np.nanmax(np.log10(z)))
    ticks = list(range(low, high + 1))
    return {"title": {"text": "% of entries"}, "tickvals": ticks, "ticktext": [f"{10.0**tick:g}" for tick in ticks]}


def _magnitudes_caption(noted: Sequence[Distribution]) -> str:
    """Return the caption of the figure that shows the magnitudes of an update's entries by step."""
    last = noted[-1]
    zeros = 100 * last.zeros / last.entries
    return (
        "One column per recorded step: the magnitudes of the entries of rank 0's update, or of a federation's"
        " aggregated update, before encoding and without the residual of error feedback. Bins are a factor of √2 wide."
        f" In the last column {zeros:.3g} % of {count(last.entries)} entries are exactly zero, and in no bin."
    )


def draw_density(noted: Sequence[Distribution]) -> Picture:
    """Draw the density of an update's elements, in standard deviations, next to the normal density."""
    chosen = dict.fromkeys((0, len(noted) // 2, len(noted) - 1))
    figure = empty_figure(height=360)
    for colour, i in zip(COLOURS, chosen, strict=False):
        each = noted[i]
        if not each.sigma > 0:
            continue
        with np.errstate(all="ignore"):
            edges = each.edges / each.sigma
            widths, centres = np.diff(edges), np.sqrt(edges[1:]) * np.sqrt(edges[:-1])
            x = np.concatenate([-centres[::-1], centres])
            y = np.concatenate([(each.negative / widths)[::-1], each.positive / widths]) / each.entries
        kept = (y > DENSITY_FROM) & (np.abs(x) <= SIGMAS) & (np.abs(x) > 1e-2)
        figure.add_scatter(
            x=x[kept],
            y=y[kept],
            mode="lines",
            line={"color": colour, "width": 2},
            name=f"step {each.step:.0f} (kurtosis {plain(each.kurtosis)})",
            hovertemplate="density %{y:.3g} at %{x:.3g} standard deviations",
        )
    grid = np.linspace(-5.5, 5.5, 221)
    figure.add_scatter(
        x=grid,
        y=np.exp(-grid * grid / 2) / math.sqrt(2 * math.pi),
        mode="lines",
        name="normal (kurtosis 3)",
        line={"color": "#555b66", "width": 1.4, "dash": "dot"},
        hoverinfo="skip",
    )
    figure.update_xaxes(title_text="x, in standard deviations")
    figure.update_yaxes(title_text="density", type="log", exponentformat="power")
    reading = (
        "Updates are usually bell-shaped: one peak at zero, falling to both sides. A kurtosis above 3 means heavier"
        " tails than a normal distribution: a few entries hold much of the update, and sparsification loses little."
    )
    return Picture("Shape of the distribution", figure, reading)


def draw_top_k_loss(noted: Sequence[Distribution]) -> Picture:
    """Draw the fraction of each recorded update's energy that exact top-k would lose, next to its bounds."""
    noted, figure = _subsample_steps(noted), empty_figure(height=360)
    for colour, i in zip(COLOURS, range(min(len(each.top) for each in noted)), strict=False):
        ratio = noted[-1].top[i][0] / noted[-1].entries
        name, steps = f"k = {100 * ratio:.3g} % of d", [each.step for each in noted]
        kept = [each.top[i][0] / each.entries for each in noted]
        lines = [
            (f"{name}: measured", [1 - each.top[i][1] for each in noted], "solid"),
            ("bound (1 - k/d)², bell-shaped", [(1 - share) ** 2 for share in kept], "dash"),
            ("bound 1 - k/d, any", [1 - share for share in kept], "dot"),
        ]
        for label, values, dash in lines:
            figure.add_scatter(
                x=steps,
                y=values,
                mode="lines",
                name=label,
                legendgroup=name,
                line={"color": colour, "width": 2.2 if dash == "solid" else 1.2, "dash": dash},
                hovertemplate=f"%{{y:.2%}}<extra>{name}</extra>",
            )
    figure.update_xaxes(title_text="steps")
    figure.update_yaxes(title_text="‖x - top-k(x)‖² / ‖x‖²", rangemode="tozero", tickformat=".0%")
    return Picture("Energy lost by top-k", figure, _top_k_loss_caption(noted))


def _top_k_loss_caption(noted: Sequence[Distribution]) -> str:
    """Return the caption of the figure that shows the share of an update's energy that top-k drops."""
    measured = [(k / each.entries, 1 - energy) for each in noted for k, energy in each.top if energy == energy]
    above = sum(lost > (1 - share) ** 2 + 1e-12 for share, lost in measured)
    verdict = (
        "Every measured value is below it."
        if not above
        else f"{above} of {len(measured)} measured values are above it: those updates are not bell-shaped."
    )
    return (
        "The percentage of an update's energy outside its k largest entries; lower is better. No update can be above 1"
        " - k/d; bell-shaped ones stay below (1 - k/d)² (Shi, Chu, Cheung and See 2019). " + verdict
    )


def _subsample_steps(noted: Sequence[Distribution]) -> Sequence[Distribution]:
    """Return at most `COLUMNS` evenly spaced distributions."""
    if len(noted) <= COLUMNS:
        return noted
    return [noted[i] for i in np.linspace(0, len(noted) - 1, COLUMNS).round().astype(int)]
