"""The report of `quorate advise`: the ranking, its explanation, and the trade-off between two costs."""

from __future__ import annotations

import html
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from markupsafe import Markup
from rich.table import Table
from rich.text import Text

from quorate.analyses.advice.costs import OBJECTIVES, Objective, cluster_objectives
from quorate.analyses.advice.search import Advice, Outcome
from quorate.analyses.advice.store import ADVICE
from quorate.core import units
from quorate.runs.report.figures import COLOURS, Picture, empty_figure
from quorate.runs.report.markup import Styled, macros
from quorate.runs.report.page import render_page, write_text_file
from quorate.runs.report.table import printable

NAME = "advice.html"
_SHOWN, _OTHERS = 8, 5  # strategies in the terminal, and lines on others
_GREY = "#9aa1ab"


def _objectives(advice: Advice) -> dict[str, Objective]:
    """Return the cost objectives that apply to the recipe's cluster, by name."""
    return cluster_objectives(advice.recipe.cluster)


def _cost_columns(advice: Advice) -> list[str]:
    """Return the names of the known costs, starting with the one being minimized."""
    known = [name for name in OBJECTIVES if advice.best.costs.get(name) is not None]
    return sorted(known, key=lambda name: name != advice.least)


def _format_metric_or_steps(advice: Advice, outcome: Outcome) -> str:
    """Format the ranking's last cell: accuracy or loss if the goal is a step count, otherwise the steps needed."""
    measures = outcome.measures or {}
    name = "accuracy" if "accuracy" in measures else "test_loss"
    return f"{measures[name]:.4f}" if advice.goal.target is None and name in measures else units.count(outcome.steps)


def _column_headings(advice: Advice) -> list[str]:
    """Return the ranking table's headings: the costs, then steps, accuracy or loss."""
    measures = advice.best.measures or {}
    last = "steps" if advice.goal.target is not None else "accuracy" if "accuracy" in measures else "loss"
    return [*(_objectives(advice)[name].title for name in _cost_columns(advice)), last]


def _format_row(advice: Advice, outcome: Outcome) -> list[str]:
    """Format a strategy's cells in the ranking: its costs, then its metric or number of steps."""
    return [
        *(_objectives(advice)[name].write(outcome.costs.get(name)) for name in _cost_columns(advice)),
        _format_metric_or_steps(advice, outcome),
    ]


def ranking_table(advice: Advice) -> Table:
    """Return the ranking as a terminal table: the cheapest strategies, and the unchanged recipe."""
    drawn = Table(box=None, pad_edge=False)
    drawn.add_column("")
    drawn.add_column("strategy")
    for head in _column_headings(advice):
        drawn.add_column(head, justify="right", no_wrap=True)
    for place, outcome in enumerate(advice.ranking, start=1):
        if place <= _SHOWN or outcome is advice.as_it_is:
            style = "bold green" if place == 1 else ""
            cells = [str(place), printable(outcome.strategy.name), *_format_row(advice, outcome)]
            drawn.add_row(*(Text(cell, style) for cell in cells))
    return drawn


def describe_unranked(advice: Advice) -> list[str]:
    """Return lines that explain why strategies are not in the ranking, grouped by reason."""
    groups = defaultdict[str, list[str]](list)
    for outcome in advice.outcomes:
        if outcome.status in ("stopped", "missed"):
            groups[f"{outcome.why}: {_format_last_evaluation(advice, outcome)}"].append(outcome.strategy.name)
        elif outcome.status == "refused":
            groups[f"refused: {outcome.why}"].append(outcome.strategy.name)
    lines = [f"-  {printable('; '.join(names))}: {printable(why)}" for why, names in groups.items()]
    hidden = len(lines) - _OTHERS
    count = sum(outcome.status == "forecast" for outcome in advice.outcomes)
    return [
        *lines[:_OTHERS],
        *([f"-  {hidden} more in the report"] if hidden > 0 else []),
        *([f"-  {count} others: not simulated, because they are forecast to cost more"] if count else []),
    ]


def _format_last_evaluation(advice: Advice, outcome: Outcome) -> str:
    """Format the target metric and the cost at a simulation's last evaluation."""
    target, objective = advice.goal.target, _objectives(advice)[advice.least]
    value = None if target is None else (outcome.measures or {}).get(target.measure)
    came = "" if target is None or value is None else f"{target.measure.replace('test_loss', 'loss')} {value:.4g}, "
    return f"{came}{objective.title} {objective.write(outcome.costs.get(advice.least))}"


def explain_ranking(advice: Advice) -> list[str]:
    """Return sentences that explain why the best strategy wins, with any caveats."""
    best, before, objective = advice.best, advice.as_it_is, _objectives(advice)[advice.least]
    lines = []
    if best is before:
        lines.append("No other strategy is cheaper than the recipe as it is.")
    elif before.steps and before.status != "refused":
        each = [(one.own_costs[advice.least] or 0.0) / one.steps for one in (best, before)]
        kept = "would need" if before.status == "reached" else "had not reached the goal after"
        step = f"{objective.write(each[0])} instead of {objective.write(each[1])}"
        if advice.least == "money" and each[1] > 0:  # of a step, it is mostly less than a cent
            step = f"{100 * each[0] / each[1]:.2g} % of a step of the recipe as it is"
        lines.append(
            f"A step costs {step}, and {best.steps} steps are enough, where the recipe as it is {kept} {before.steps}."
        )
    if best.strategy.left_out:
        lines.append(
            "The data of the machines that are left out are divided among the others; --all-machines leaves none out."
        )
    described = max((rank for node in advice.recipe.cluster.node for rank in node.ranks), default=0) + 1
    if described > advice.recipe.workers:
        lines.append(
            f"The cluster describes {described} machines, but only the first {advice.recipe.workers} are workers;"
            f" --workers {described} uses all of them."
        )
    if advice.alone is not None:
        cost = objective.write(advice.alone.costs[advice.least])
        lines.append(f"If all data may be kept on one machine, {advice.alone.strategy.name} is cheaper still: {cost}.")
    several = [str(place) for place, each in enumerate(advice.ranking, start=1) if each.seeds > 1]
    if several:
        lines.append(f"Costs are means over {best.seeds} seeds in row{'s' * (len(several) > 1)} {', '.join(several)}.")
    if advice.selected_on == "test":
        lines.append(
            "Strategy and steps were selected on the test data, so the advised run's test figures are optimistic;"
            " `validation_share = 0.2` in [task] selects on a share of the training data."
        )
    elif advice.selected_on == "validation":
        lines.append("The target was measured on validation data, so the advised run may miss it on the test data.")
    if advice.reused:
        count = f"{advice.reused} simulation{'s' * (advice.reused > 1)}"
        lines.append(f"Reused {count} from `{ADVICE}`, with the same recipe, code and data; --fresh repeats them.")
    if advice.unidentified:
        lines.append(f"The simulations won't be reused: {advice.unidentified}.")
    return lines


def write(advice: Advice, to: Path) -> Path:
    """Write the HTML report, and return its path.

    Raises:
        QuorateError: if it can't be written.
    """
    title = f"How to train {advice.recipe.name}"
    goal = f"{advice.goal}" if advice.given else f"{advice.goal}, which the recipe reaches as it is"
    lead = f"{advice.recipe.workers} machines; goal: {goal}; least {_objectives(advice)[advice.least].title}"
    return write_text_file(
        render_page(
            title, lead=lead, content=[_render_ranking(advice), plot_trade_off(advice), _render_unranked(advice)]
        ),
        to,
    )


def _render_ranking(advice: Advice) -> str:
    """Render the report's HTML section with the ranking and its explanation."""
    rows = [
        [f"{place}. {one.strategy.name}", *_format_row(advice, one)]
        for place, one in enumerate(advice.ranking, start=1)
    ]
    marked = [[Styled(text, "best") for text in rows[0]], *rows[1:]]
    return Markup(
        macros().table_section(
            "Ranking", ["strategy", *_column_headings(advice)], marked, [" ".join(explain_ranking(advice))]
        )
    )


def _render_unranked(advice: Advice) -> str:
    """Render the report's HTML section on the strategies that are not in the ranking."""
    objective = _objectives(advice)[advice.least]
    rows = [
        [
            one.strategy.name,
            objective.write(one.costs.get(advice.least)).replace(" ", "\N{NO-BREAK SPACE}"),
            f"{one.status}: {one.why}",
        ]
        for one in advice.outcomes
        if one.status != "reached"
    ]
    reading = (
        "Stopped: the simulation was ended once its cost clearly exceeded the best strategy's. Forecast: the strategy"
        " was not simulated, because it would cost too much even if it converged in as few steps as the fastest one;"
        " the cost shown is that lower bound."
    )
    heads, left = ["strategy", objective.title, "reason"], {"style": "text-align: left"}
    return Markup(macros().table_section("Other strategies", heads, rows, [reading], "text", left))


def plot_trade_off(advice: Advice) -> Picture:
    """Plot the strategies that reach the goal by pairs of costs, and highlight the Pareto front."""
    known = _cost_columns(advice)
    pairs = [(known[0], other) for other in known[1:] if other != "co2"][:2]
    title = "Trade-off"
    if not pairs:
        return Picture(title, None, "There is nothing to draw: only one cost is known.")
    figure = empty_figure(height=420)
    figure.set_subplots(rows=1, cols=len(pairs), horizontal_spacing=0.1)
    fronts = []
    for column, (x, y) in enumerate(pairs, start=1):
        points = [(one.costs[x] or 0.0, one.costs[y] or 0.0, one.strategy.name) for one in advice.ranking]
        front = pareto_front(points)
        fronts.append(", ".join(name for _, _, name in sorted(front)))
        for kept, colour, name in ((False, _GREY, "others"), (True, COLOURS[0], "Pareto front")):
            shown = sorted(point for point in points if (point in front) == kept)
            figure.add_scatter(
                x=[each[0] for each in shown], y=[each[1] for each in shown],
                text=[html.escape(each[2], quote=False) for each in shown],
                mode="lines+markers" if kept else "markers", line={"shape": "hv", "width": 1}, name=name,
                marker={"color": colour, "size": 11}, legendgroup=name, showlegend=column == 1,
                hovertemplate=f"%{{text}}<br>{x} %{{x:.4g}}, {y} %{{y:.4g}}<extra></extra>", row=1, col=column,
            )  # fmt: skip
        for update, axis in ((figure.update_xaxes, x), (figure.update_yaxes, y)):
            positive = all((one.costs[axis] or 0.0) > 0 for one in advice.ranking)
            update(title_text=_axis_label(advice, axis), type="log" if positive else "linear", row=1, col=column)
    reading = (
        "Each point is a strategy that reaches the goal; further left and further down is cheaper. No strategy beats"
        f" one on the Pareto front in both costs. In the left plot, the front consists of: {fronts[0]}."
    )
    return Picture(title, figure, reading)


def pareto_front(points: Sequence[tuple[float, float, str]]) -> list[tuple[float, float, str]]:
    """Return the non-dominated points: no other point is smaller in one coordinate and no larger in the other."""
    return [
        each for each in points if not any(a <= each[0] and b <= each[1] and (a, b) != each[:2] for a, b, _ in points)
    ]


def _axis_label(advice: Advice, name: str) -> str:
    unit = {"time": " (s)", "bytes": " (B)", "energy": " (J)", "co2": " (g)"}.get(name, "")
    return _objectives(advice)[name].axis + unit
