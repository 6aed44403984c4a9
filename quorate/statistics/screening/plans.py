"""What the server makes of the tests of an analysis plan, and what the results say about the plan."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from quorate.core.errors import DataError
from quorate.statistics.disclosure.screening.plan_tests import SUBGROUP, PlanScope
from quorate.statistics.disclosure.screening.scope import CELLS, COMBINATIONS, Scope
from quorate.statistics.inputs.recoding import DECIMALS, Recoding
from quorate.statistics.regression.labels import list_names
from quorate.statistics.suppression import Mask
from quorate.tasks.columns.encoding import format_value
from quorate.tasks.disclosure.tables.plan import Subgroup
from quorate.tasks.disclosure.tables.plan_outcomes import list_outcomes
from quorate.tasks.records import Schema

_OUTCOME = "outcome_"


def translate_verdicts(scope: Scope, failed: Mapping[str, Mask]) -> Mapping[str, Mask]:
    """Return the failed tests as those of a study without a plan, which the remedies know.

    Raises:
        DataError: If only tests have failed that no recoding may mend.
    """
    if not isinstance(scope, PlanScope):
        return failed
    usual = {name: each for name, each in failed.items() if not name.startswith((_OUTCOME, SUBGROUP))}
    if "outcome_cells" in failed:
        outcomes = [each.label for each in list_outcomes(scope.study.plan)]
        for index in np.flatnonzero(failed["outcome_cells"][0]):
            raise DataError(
                f"too few people have the rarer values of the plan's outcome `{outcomes[index // 2]}` (`min_cell`)",
                "check `events` in [plan], or remove it from `outcomes`",
            )
        if failed["outcome_differences"][0].any():
            raise _refuse_outcomes()
        by_cell = np.hstack([failed["outcome_cells"], failed["outcome_differences"]])[1:].max(axis=1, keepdims=True)
        usual["cell_outcomes"] = usual["cell_outcomes"] | by_cell[: len(scope.cells)]
        usual["term_cells"] = usual["term_cells"] | by_cell[len(scope.cells) :]
    causes = [name for name, each in failed.items() if each.any()]
    if not causes or any(each.any() for each in usual.values()):
        return usual
    if any(name.startswith(_OUTCOME) for name in causes):
        raise _refuse_outcomes()
    raise _refuse_subgroup(scope, failed)


def require_intact_subgroup(scope: Scope, recoding: Recoding | None) -> None:
    """Raise `DataError` if the recoding has merged the study's subgroup with another category, or dropped it."""
    if recoding is None or not isinstance(scope, PlanScope) or scope.study.subgroup is None:
        return
    predictor, level = scope.find_subgroup()
    listed = recoding.levels[predictor][: len(scope.schema.predictors[predictor].categories)]
    if recoding.is_dropped(predictor) or recoding.is_merged(predictor, level) or listed.count(level) > 1:
        raise DataError(
            f"there is no subgroup {_name_subgroup(scope.study.subgroup)}: to protect a few people, the plan's studies"
            " merge it with others or drop its column",
            "the warnings of a study without `subgroup` say why",
        )


def describe_plan(schema: Schema) -> Iterator[str]:
    """Yield a note on the people of a study that has a plan."""
    if schema._planned is not None:
        plan = schema._planned.plan
        columns = ", ".join(f"`{name}`" for name in plan.columns)
        yield (
            f"The study follows the analysis plan `{plan.name}` ({plan.id[:12]}). Its rows meet the plan's criteria,"
            f" and are complete in all of the plan's columns: {columns}."
        )


def describe_subgroup(schema: Schema) -> Iterator[str]:
    """Yield a note if the estimates are those of a subgroup."""
    if schema._planned is not None and schema._planned.subgroup is not None:
        yield f"The model is fitted only to the subgroup {_name_subgroup(schema._planned.subgroup)}."


def _name_subgroup(subgroup: Subgroup) -> str:
    return f"`{subgroup.division.label}` = `{format_value(subgroup.value)}`"


def _refuse_outcomes() -> DataError:
    return DataError(
        "the plan's outcomes together single out a few people, by extreme values or because two of them hardly differ"
        " (the sites' rules `min_pair` and `max_leverage`)",
        "remove one from `outcomes` in [plan], or exclude extreme values with `rows` in [plan]",
    )


def _refuse_subgroup(scope: PlanScope, failed: Mapping[str, Mask]) -> DataError:
    assert scope.study.subgroup is not None
    label = scope.study.subgroup.division.label
    instead = f"fit an interaction with `{label}` to all people, after adding it to `terms` in [plan]"
    start = f"a model in a subgroup also reveals the sums of the other people, and with one value of `{label}`,"
    if np.any(failed.get(f"{SUBGROUP}objections_{CELLS}", False)):
        return DataError(f"{start} a site has fewer than `min_cell` people", instead)
    if np.any(failed.get(f"{SUBGROUP}outcomes", False)):
        return DataError(f"{start} fewer than `min_cell` people have the rarer outcome", "choose another outcome")
    blamed = list(dict.fromkeys(_list_blamed(scope.of_model, failed)))
    if blamed:
        return DataError(
            f"{start} too few people or sites have a value of {list_names(blamed)}"
            " (`min_cell`, `min_pair`, `min_sites`)",
            f"leave that out of `formula`, or {instead}",
        )
    numbers = [each.name for each in scope.schema.predictors if not each.categories]
    if numbers and np.any(failed.get(f"{SUBGROUP}objections_{COMBINATIONS}", False)):
        # Sites give one verdict for all columns, so these are only the candidates.
        return DataError(
            f"{start} the plan's terms single out a few people at a site (`max_leverage`), usually by an extreme value"
            f" of one of {list_names(numbers)}. Terms outside `formula` count, since other studies may fit them",
            f"limit skewed columns with `rows` in [plan], or remove them from `terms`, or {instead}",
        )
    return DataError(
        f"{start} the plan's terms, outcomes or other subgroups single out a few people (`max_leverage`, `min_pair`)",
        f"{instead}, or remove other terms, outcomes and subgroups from [plan]",
    )


def _list_blamed(scope: Scope, failed: Mapping[str, Mask]) -> Iterator[str]:
    """Yield the predictors and terms whose tests have failed in a subgroup."""
    assert scope.terms is not None
    predictors = [each.name for each in scope.schema.predictors]
    cells = [predictors[index] for index, _ in scope.cells]
    labels = dict.fromkeys(("varied", "third_values"), predictors)
    labels |= dict.fromkeys(("cells", "cell_sites", "cell_outcomes"), cells)
    labels |= dict.fromkeys(("term_cells", "term_sites", "term_pairs"), scope.terms.names)
    labels |= {test: each.names for test, each in scope.terms.ranges.items()}
    labels["pairs"] = [f"{cells[first]}` with `{cells[second]}" for first, second in scope.pairs]
    numbers = (*scope.schema.predictors, scope.schema.target, scope.schema.time or scope.schema.target)
    labels["decimals"] = [each.name for each in numbers for _ in range(DECIMALS)]
    for test, names in labels.items():
        if SUBGROUP + test in failed:
            yield from (names[place[1]] for place in np.argwhere(failed[SUBGROUP + test]))
