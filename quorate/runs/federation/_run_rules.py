"""How the server and the clients of a run come to follow the same `ReleaseRules`.

The server states its run's rules in its answer to a client's question. A client follows them, and reports in `Hello`
how it reads tables. The server refuses one that reads them in another way, as one of an earlier version may.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from quorate.core._release_rules import RULES_OF_0_3, RULES_OF_0_4, ReleaseRules
from quorate.core.errors import DataError, QuorateError
from quorate.core.log import Problem
from quorate.engines.grpc._table_reading import OLD_READING, UNREPORTED_READING
from quorate.engines.grpc.protocol import Compared
from quorate.engines.grpc.questions import Answer, Question, ask
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.federation.agreement import _tables_to_compare
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.data.split_options import get_split_options, use_split_options
from quorate.tasks.readers.old_reading import use_old_reading

if TYPE_CHECKING:
    from quorate.tasks.columns import ByName
    from quorate.tasks.columns.encoding import Feature
    from quorate.tasks.columns.kinds import Column

_RULES = "rules:"  # begins the `why` of a settled answer, which earlier clients ignore
_KNOWS_0_6 = "knows_0_6"  # among the rules, since a server of version 0.5 can't state `before_0_6`
_KNOWS_0_8 = "knows_0_8"  # likewise for `before_0_8`
_RUN_OF_0_3 = "the run began with an earlier version"  # the `why` of a server of version 0.4
_SINCE_0_4 = {"predictors", "rows", "group", "time", "event", "threshold", "class_weights", "split_seed"}  # of [task]
_STARTING = 20.0  # seconds that a server may need if it is started together with its clients
_PAUSE = 0.3  # seconds between two questions


def format_rules(rules: ReleaseRules) -> str:
    """Return the text by which a server's answer states the rules."""
    return " ".join([_RULES, _KNOWS_0_6, _KNOWS_0_8, *rules.list_names()])


def parse_rules(answer: Answer) -> ReleaseRules | None:
    """Return the rules that a settled answer states; None if it is from a server of 0.3 or 0.4 that states none."""
    if answer.why == _RUN_OF_0_3:
        return RULES_OF_0_3
    if answer.why.startswith(_RULES):
        names = answer.why.split()
        if _KNOWS_0_6 not in names:
            names.append("before_0_6")
        if _KNOWS_0_8 not in names:
            names.append("before_0_8")
        return ReleaseRules.from_names(names)
    return None


def describe_reading(recipe: Recipe) -> dict[str, float]:
    """Return the handshake fact on how tables are read; {} for a task that reads none."""
    if not recipe.task_properties.reads_table:
        return {}
    return {OLD_READING: float(recipe.rules.old_reading)}


def describe_expected_reading(recipe: Recipe) -> dict[str, float]:
    """Return `describe_reading` for a server, with the reading of earlier clients if the run or recipe implies it."""
    found = describe_reading(recipe)
    if not found:
        return found
    task = recipe.tables["task"]
    if recipe.rules.before_0_5:  # its clients go on as they began
        found[UNREPORTED_READING] = found[OLD_READING]
    elif _SINCE_0_4 & task.keys() or "preprocessing" in _tables_to_compare(recipe)["task"]:  # 0.3 can't match these
        found[UNREPORTED_READING] = 0.0
    return found


def read_columns(recipe: Recipe, data: Path | None) -> tuple[ByName[Column], str]:
    """Read this site's columns by the recipe's rules, and return them with the name of the target."""
    from quorate.tasks.columns.counting import own_columns

    rules = recipe.rules
    options = get_split_options()._replace(
        overrides_test=rules.before_0_5, before_0_6=rules.before_0_6, before_0_8=rules.before_0_8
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


def _reads_otherwise_in_0_3(recipe: Recipe, data: Path | None) -> bool:
    """Return whether versions 0.3 and 0.4 read this site's table differently."""
    return _summarize_columns(recipe, data, RULES_OF_0_3) != _summarize_columns(recipe, data, RULES_OF_0_4)


def infer_rules(
    recipe: Recipe, data: Path | None, columns: ByName[Column], features: Sequence[Feature], log: Callable[[str], None]
) -> ReleaseRules:
    """Return the rules of a server that states none: the recipe's, unless the kinds of its features show others.

    Servers of 0.3 and 0.4 answer alike, so a warning is logged if a wrong guess would change this site's values.

    Args:
        columns: This site's columns, read by the recipe's own rules.
        features: The agreed features.
    """
    assumed = RULES_OF_0_3 if recipe.rules.old_reading else RULES_OF_0_4
    other = RULES_OF_0_4 if recipe.rules.old_reading else RULES_OF_0_3
    by_other = _summarize_columns(recipe, data, other)
    doubtful = []
    for feature in features:
        own = _summarize(columns[feature.name])
        otherwise = by_other.get(columns.resolve_name(feature.name), own)
        if feature.kind == otherwise.kind and feature.kind != own.kind:
            return other
        if otherwise != own:
            doubtful.append(feature.name)
    if doubtful:
        log(
            Problem(
                f"versions 0.3 and 0.4 read column `{doubtful[0]}` differently, and the server is too old to check that"
                ' all sites read alike: upgrade it; while it runs 0.3, this site needs preprocessing = "0.3" in [task]'
            )
        )
    return assumed


async def ask_for_other_rules(
    recipe: Recipe, identity: ClientIdentity, data: Path | None, error: QuorateError, give_up: float | None
) -> ReleaseRules | None:
    """Return the server's rules if they differ from the recipe's, and may explain an error; otherwise None.

    Args:
        error: The reason why this client can't read its data, or why the server has rejected it.
        give_up: The longest time to wait for the server, in seconds.
    """
    if recipe.run_rules is not None:
        return None
    deadline = time.monotonic()
    if isinstance(error, DataError):
        if not recipe.task_properties.reads_table or not _reads_otherwise_in_0_3(recipe, data):
            return None
        deadline += _STARTING if give_up is None else min(_STARTING, give_up)
    question = Question(own=(), compared=Compared(why="", ends=True))  # which does not count as taking part
    answer = await ask(identity, question, recipe.federation)
    while answer is None and time.monotonic() < deadline:
        await asyncio.sleep(_PAUSE)
        answer = await ask(identity, question, recipe.federation)
    if answer is None or answer.state != "settled":
        return None
    rules = parse_rules(answer) or replace(recipe.rules, before_0_5=True, before_0_6=True, before_0_8=True)
    if rules == recipe.rules:
        return None
    return rules
