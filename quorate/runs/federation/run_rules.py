"""How the server and the clients of a run come to follow the same `ReleaseRules`.

A stored run keeps the rules of the release that began it, whereas a client's recipe has none. The server states the
names of its run's rules: in its answer to a client's question, and in reply to a `Hello` that names others.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from quorate.core.errors import DataError
from quorate.core.release_rules import RULES_OF_0_3, RULES_OF_0_9, ReleaseRules
from quorate.engines.grpc.connection import OtherRules
from quorate.engines.grpc.protocol import Compared
from quorate.engines.grpc.questions import Question, ask
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.common.split_options import get_split_options, use_split_options
from quorate.tasks.readers.old_reading import use_old_reading

if TYPE_CHECKING:
    from quorate.tasks.columns import ByName
    from quorate.tasks.columns.kinds import Column

RELOADING = "the run began with an earlier release; this client loads its data again by that release's rules"
EMPTY_QUESTION = Question(own=(), compared=Compared(why="", ends=True))
"""A question that tells nothing about the data, and does not count as taking part."""
_STARTING = 20.0  # seconds that a server may need if it is started together with its clients
_PAUSE = 0.3  # seconds between two questions


def read_columns(recipe: Recipe, data: Path | None) -> tuple[ByName[Column], str]:
    """Read this site's columns by the recipe's rules, and return them with the name of the target."""
    from quorate.tasks.columns.counting import own_columns

    rules = recipe.rules
    options = get_split_options()._replace(
        overrides_test=rules.before_0_5,
        before_0_6=rules.before_0_6,
        before_0_8=rules.before_0_8,
        before_0_10=rules.before_0_10,
    )
    with use_old_reading(rules.old_reading), use_split_options(options):
        return own_columns(recipe.tables["task"], recipe.folder, data)


class _Summary(NamedTuple):
    """A column's kind, and its numbers of missing and of distinct values."""

    kind: str
    missing: int
    distinct: int


def _summarize(column: Column) -> _Summary:
    """Return the properties of a column in which two readings may differ."""
    return _Summary(column.kind, column.values.null_count(), column.values.n_unique())


def _summarize_columns(recipe: Recipe, data: Path | None, rules: ReleaseRules) -> dict[str, _Summary]:
    """Return a summary of each column as the rules read it; {} if the table is refused."""
    try:
        columns, _ = read_columns(replace(recipe, run_rules=rules), data)
    except DataError:
        return {}
    return {name: _summarize(each) for name, each in columns.items()}


async def ask_for_other_rules(
    recipe: Recipe, identity: ClientIdentity, data: Path | None, give_up: float | None
) -> ReleaseRules | None:
    """Return the server's rules if they may explain why this client can't read its table; otherwise None.

    Args:
        give_up: The longest time to wait for the server, in seconds.
    """
    if recipe.run_rules is not None or not recipe.task_properties.reads_table:
        return None
    own = _summarize_columns(recipe, data, recipe.rules)
    if all(_summarize_columns(recipe, data, earlier) == own for earlier in (RULES_OF_0_3, RULES_OF_0_9)):
        return None
    deadline = time.monotonic() + (_STARTING if give_up is None else min(_STARTING, give_up))
    answer = await ask(identity, EMPTY_QUESTION, recipe.federation)
    while answer is None and time.monotonic() < deadline:
        await asyncio.sleep(_PAUSE)
        answer = await ask(identity, EMPTY_QUESTION, recipe.federation)
    if answer is None or answer.state != "settled":
        return None
    rules = ReleaseRules.from_names(answer.rules)
    return None if rules == recipe.rules else rules


def with_original_privacy(recipe: Recipe, home: Path) -> Recipe:
    """Return the recipe without its private defaults if the client continues an unmasked run of version 0.9 or earlier.

    The server's word is not enough, or any server could ask for unmasked updates. The client's own folder must hold an
    unfinished run in which it has sent such updates.
    """
    if recipe._written_privacy is None or not recipe.rules.before_0_10:
        return recipe
    for folder in (each.parent for each in home.glob("*/said.jsonl")):
        if not (folder / "end.json").exists() and not (folder / "secrets").exists():
            return replace(recipe, privacy=recipe._written_privacy)
    return recipe


async def follow_run_rules[T](
    take_part: Callable[[Recipe], Awaitable[T]],
    recipe: Recipe,
    identity: ClientIdentity,
    data: Path | None,
    give_up: float | None,
    log: Callable[[str], None],
) -> T:
    """Take part in a run, and begin again by the run's rules if they turn out to differ from the recipe's.

    A client changes its rules at most once, so that a server can't compare several readings of the same data.

    Args:
        take_part: Loads a recipe's task, and takes part until the run is finished.
    """
    rules: ReleaseRules | None
    try:
        return await take_part(recipe)
    except OtherRules as error:
        if recipe.run_rules is not None:
            raise
        rules = error.rules
    except DataError:
        rules = await ask_for_other_rules(recipe, identity, data, give_up)
        if rules is None:
            raise
    log(RELOADING)
    return await take_part(replace(recipe, run_rules=rules))
