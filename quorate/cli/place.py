"""The command that divides a trained model among tiers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.markup import escape
from rich.table import Table

from quorate.cli.declarations import Command
from quorate.cli.options import Accept, Data, Json, RunFolder, err_console, out_console
from quorate.core import units
from quorate.core.errors import RecipeError, suggestion
from quorate.core.files import to_json

if TYPE_CHECKING:
    from quorate.serving.placement.options import Option, Plan

_OBJECTIVES = ("latency", "throughput", "energy")


@Command("Use the model", 4, "split the model across device, edge and cloud")
def place(
    run: RunFolder,
    cluster: Annotated[
        Path, typer.Option(help="The tiers: a ready cluster (home, mobile), or a TOML file.", show_default=False)
    ],
    objective: Annotated[
        str, typer.Option(help="What to optimize: latency, throughput, or energy (of the first tier).")
    ] = "latency",
    codec: Annotated[
        list[str] | None,
        typer.Option(
            help="Codec to consider for activations, or none for no codec; may be repeated. Default: bf16 and int8."
        ),
    ] = None,
    max_loss: Annotated[
        float, typer.Option(min=0, max=100, metavar="POINTS", help="Maximum loss of accuracy, in percentage points.")
    ] = 0.5,
    exits: Annotated[
        bool, typer.Option(help="Allow early exits for samples that are classified with high confidence.")
    ] = True,
    data: Data = None,
    as_json: Json = False,
    accept: Accept = None,
) -> None:
    """Split a run's model across device, edge and cloud, and write the plan to the run folder."""
    if objective not in _OBJECTIVES:
        raise RecipeError(f"there is no objective `{objective}`", suggestion(objective, _OBJECTIVES))
    from quorate.runs import final_model
    from quorate.runs.recipe.cluster_file import load_tiers
    from quorate.serving import tasks
    from quorate.serving.placement.activation_messages import NONE, build_activation_exchange
    from quorate.serving.placement.planning import Settings, make_plan

    tiers = load_tiers(cluster)
    if (own := tasks.find_task_module(run)) is not None:
        _print_task_placement(own.placed(run, tiers), as_json)
        return
    codecs = [None if name == NONE else name for name in codec or ("bf16", "int8")]
    for name in codecs:
        build_activation_exchange(name)  # refuses it before the model is loaded
    settings = Settings(objective, codecs, max_loss / 100, exits)  # type: ignore[arg-type]
    final = final_model.load(run, data)
    with err_console.status("") as status:
        plan = make_plan(final, tiers, settings, lambda what: status.update(escape(what)))
    where = plan.write(run)
    out_console.print(_comparison_table(plan))
    for line in _describe_plan(plan):
        out_console.print(line, markup=False)
    err_console.print(f"written: {where}", markup=False)
    if as_json:
        print(to_json(_plan_to_json(plan)))


def _print_task_placement(placed: Any, as_json: bool) -> None:
    """Print the placement computed by a task that has its own way of splitting its model."""
    width = max(map(len, placed.rows))
    for name, rate in placed.rows.items():
        out_console.print(f"{name:{width}}  {rate:.3g} tokens/s", markup=False)
    for line in placed.lines:
        out_console.print(line, markup=False)
    err_console.print(f"written: {placed.where}", markup=False)
    if as_json:
        print(to_json(placed.facts))


def _comparison_table(plan: Plan) -> Table:
    """Return a table that compares the plan with its alternatives."""
    energy = plan.best.forecast.joules is not None
    table = Table(box=None, pad_edge=False)
    table.add_column("")
    for title in ("latency", "sent", "samples/s", *([f"energy of {plan.tiers[0].name}"] if energy else []), "accuracy"):
        table.add_column(title, justify="right")
    for name, option in {**plan.alternatives, "this plan": plan.best}.items():
        found = option.forecast
        table.add_row(
            name,
            units.seconds(found.seconds),
            units.size(found.sent_bytes),
            units.plain(1 / found.interval) if found.interval else units.NOTHING,
            *([f"{found.joules:.3g} J"] if energy else []),
            units.share(option.accuracy),
        )
    return table


def _describe_plan(plan: Plan) -> list[str]:
    """Return lines that list each tier's model units, the activation codec, and the early exits."""
    best, lines = plan.best, list[str]()
    for tier, each in enumerate(plan.tiers):
        its = [name for name, place in zip(plan.units, best.places, strict=True) if place == tier]
        what = "nothing" if not its else f"unit {its[0]}" if len(its) == 1 else f"units {its[0]} to {its[-1]}"
        lines.append(f"{each.name}: {what}")
    if best.sent:
        lines.append(f"activations: codec {best.codec}" if best.codec else "activations: no codec")
    for name, share in zip(best.exits, best.shares, strict=True):
        lines.append(
            f"early exit after unit {name}: {share:.0%} of samples exit, at a confidence of {best.threshold:.4g} or"
            " more"
        )
    return lines


def _plan_to_json(plan: Plan) -> dict[str, Any]:
    """Return a plan as `quorate place --json` prints it.

    Keys:
        placement: the plan; see `quorate.serving.placement.plan.Placement`.
        options: the forecast of this `plan` and of its alternatives, by name: `seconds`, `sent_bytes`, `interval`
            between samples in seconds, `joules`, `accuracy`, `codec`, and `exits` with the share of samples that leave
            there.
    """
    options = {**plan.alternatives, "plan": plan.best}
    return {
        "placement": plan.placement().model_dump(mode="json"),
        "options": {name: _option_to_json(option) for name, option in options.items()},
    }


def _option_to_json(option: Option) -> dict[str, Any]:
    """Return a model placement's predicted costs, accuracy, codec and exit shares as a dict for JSON output."""
    return {
        "seconds": option.forecast.seconds,
        "sent_bytes": option.forecast.sent_bytes,
        "interval": option.forecast.interval,
        "joules": option.forecast.joules,
        "accuracy": option.accuracy,
        "codec": option.codec if option.sent else None,
        "exits": dict(zip(option.exits, option.shares, strict=True)),
    }
