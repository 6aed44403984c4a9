"""`quorate.prepare_columns`, which runs the stages of a preparation alone, in a process group, or through a server."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.extras import require
from quorate.core.log import print_event
from quorate.core.warning_kinds import DataLimit
from quorate.loops.columns.exact import compute_exactly
from quorate.loops.columns.prepared import Preparation, PreparedColumns
from quorate.loops.columns.privacy_check import note_use
from quorate.loops.columns.request import Request, read_request
from quorate.loops.columns.tables import Table, list_names
from quorate.loops.columns.terms import Categories, Count, Stages, Statistics, keep_frequent, read_columns
from quorate.loops.group.joining import _TIMEOUT, is_distributed, join_processes
from quorate.loops.node.replicas import Replicas
from quorate.loops.privacy.guarantee import DifferentialPrivacy, list_people, number_people, read_privacy
from quorate.loops.script_warnings import warn_in_script


def prepare_columns(
    table: Any,
    *,
    numeric: Sequence[Any] | Mapping[Any, tuple[float, float]] | None = None,
    categorical: Sequence[Any] | Mapping[Any, Sequence[Any] | None] = (),
    target: Any = None,
    min_count: int = 5,
    people: Any = None,
    federation: str | os.PathLike[str] | None = None,
    workers: int | None = None,
    privacy: DifferentialPrivacy | None = None,
    members: Sequence[str] | None = None,
    secure_aggregation: bool = True,
    run: str | None = None,
    timeout: float | None = None,
) -> PreparedColumns:
    """Compute the means, deviations, categories and class counts of all parties' rows; call it before the model exists.

    All parties must make the same call, which waits for all of them. With `federation`, the sums are masked, and the
    server keeps the result, so a party that restarts gets it again at once. Without it, the processes of a process
    group are the parties, and a single process has only its own rows. Without `privacy`, the results equal those of
    scikit-learn's `StandardScaler` and `OneHotEncoder` on the pooled rows.

    Args:
        table: This party's training rows: a data frame of pandas or polars, a dictionary of columns, or an array
            (rows, columns), whose columns are named by their numbers. None, NaN and empty texts are missing values.
        numeric: The names of the columns to standardise, or a dictionary with the lowest and the highest value of each.
            None takes all columns that are not categorical.
        categorical: The names of the columns to encode one-hot, or a dictionary with the categories of each.
        target: The name of a categorical column that has the classes, and is no input.
        min_count: The fewest people of all parties who must have a category, or a value in a numeric column. Neither
            the server nor another party learns the name of a rarer category.
        people: For each row, a value that names its person, for `min_count`. None: that of `privacy`, or else each row.
        federation: This party's invitation; see `quorate.distributed`, also for `members`, `run` and `timeout`.
        workers: The number of parties of a federation.
        privacy: With it, the sums get noise, which is paid from its epsilon. All bounds and categories must then be
            given, from what is publicly known.
        secure_aggregation: Has no effect, since the sums are always masked; one dictionary can thus serve both calls.

    Raises:
        QuorateError: If the table is empty, a column is missing or has a wrong value, or the parties' calls differ.

    Example:
        >>> columns = quorate.prepare_columns({"age": [40, 50, 60, 70, 80, None]})
        >>> columns.means, round(columns.deviations["age"], 2)
        ({'age': 60.0}, 14.14)
    """
    privacy = read_privacy(privacy)
    if federation is None and privacy is not None:
        raise RecipeError("`privacy` needs the masks of a server", 'federation="invitation.json", workers=3')
    if federation is not None and workers in (None, 1):
        raise RecipeError("`prepare_columns` needs the number of parties, at least 2", "workers=3")
    if numeric is None:
        others = {*map(str, categorical), str(target)}
        numeric = [each for each in list_names(table) if str(each) not in others]
    guarantee = None if privacy is None else privacy._settings
    request = read_request(numeric, categorical, target, min_count=min_count, workers=workers or 1, privacy=guarantee)
    own = read_columns(Table(table), request, print_event)
    owners = _find_people(people, privacy, own.rows)
    if federation is None:
        stages = compute_exactly(request, own, owners)
        found = _prepare_in_group(request, stages, timeout)
    else:
        require("federations over a network", "grpc", "cryptography")
        from quorate.loops.federation.preparation.party import Options, prepare_with_server

        found = prepare_with_server(
            request, own, owners, privacy, Options(federation, members, run, timeout or _TIMEOUT)
        )
    for name in (name for name, mean in found.statistics.means.items() if mean is None):
        warn_in_script(
            DataLimit(f"fewer than {min_count} people have a value of `{name}`, so that input is 0 in all rows")
        )
    note_use(request, is_loaded=False)
    return PreparedColumns(found)


def _find_people(people: Any, privacy: DifferentialPrivacy | None, rows: int) -> list[int]:
    if privacy is not None:
        if people is not None:
            raise RecipeError("with `privacy`, the guarantee names the people", "DifferentialPrivacy(..., people=...)")
        return list_people(privacy, rows)
    numbers = list(range(rows)) if people is None else number_people(people)
    if len(numbers) != rows:
        raise RecipeError(
            f"`people` has {len(numbers):,} values, but the table has {rows:,} rows", 'people=table["id"]'
        )
    return numbers


def _prepare_in_group(request: Request, stages: Stages, timeout: float | None) -> Preparation:
    """Prepare with the processes of a process group, which trust each other, or else alone."""
    with ExitStack() as stack:
        gather: Callable[[Any], list[Any]] = lambda value: [value]  # noqa: E731
        if is_distributed():
            node = stack.enter_context(join_processes(torch.device("cpu"), "cpu", timeout))
            gather = Replicas(node, node.device).gather_json
            requests = list(map(Request.model_validate_json, gather(request.model_dump_json())))
            for rank, each in enumerate(requests):
                if difference := requests[0].describe_difference(each):
                    raise QuorateError(f"rank {rank} prepares other columns: {difference}", "make the same call")
            if node.rank == 0:
                print_event(f"the {node.size} processes pool their columns, without masks")
        return Preparation(request=request, statistics=_run_stages(stages, gather, request.min_count))


def _run_stages(stages: Stages, gather: Callable[[Any], list[Any]], min_count: int) -> Statistics:
    total: Any = None
    while True:
        try:
            term = stages.send(total)
        except StopIteration as end:
            result: Statistics = end.value
            return result
        if isinstance(term, Categories):
            parts = gather([[*category, *count] for category, count in term.counts.items()])
            counts = [{(column, name): Count(*count) for column, name, *count in each} for each in parts]
            total = keep_frequent(counts, min_count)
        else:
            total = np.array(gather(term.tolist()), dtype=np.int64).sum(0)
