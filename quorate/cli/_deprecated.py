"""Deprecated names of the command line, which Quorate itself does not use; see `core/old_names.txt`."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

from quorate.cli.declarations import Command, declared_commands
from quorate.core.errors import RecipeError
from quorate.core.files import quote_path
from quorate.runs import engines
from quorate.runs.recipe.recipe import load


def _locate(command: Command) -> str:
    """Return a command's location as `module:attribute` below `quorate.cli`."""
    has_subcommands = hasattr(import_module(f"quorate.cli.{command.module}"), "app")
    return f"{command.module}:{'app' if has_subcommands else command.function}"


COMMANDS = {name: (_locate(command), command.line) for name, command in declared_commands().items()}
"""Each command's `module:attribute` below `quorate.cli`, and its line in the help."""


def require(elastic: bool, workers: int | None, minimum: int | None, respawn: bool) -> None:
    """Raise RecipeError for an invalid combination of the flags of an elastic run."""
    if elastic and workers is None:
        raise RecipeError("an elastic run needs real processes", "--workers 4 --elastic")
    if not elastic and (minimum is not None or respawn):
        raise RecipeError("--minimum and --respawn are for elastic runs", "--workers 4 --elastic")


def refuse(recipe: Path, how: str) -> None:
    """Raise RecipeError if a recipe is federated, because `how` ("torchrun" or "--elastic") can't run it."""
    chosen = load(recipe)
    if chosen.plan(chosen.workers).federated:
        raise RecipeError(
            f"{how} is not for federations, whose clients connect by themselves, with certificates of their own",
            f"quorate run {quote_path(recipe)} --workers {chosen.workers}",
        )


def inform_clients(run: Path) -> None:
    """Tell the clients that wait for a run that it is finished."""
    engines.create_engine("federation").notify_finished(run)
