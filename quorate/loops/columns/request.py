"""The arguments of `prepare_columns` on which all parties must agree."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import RecipeError
from quorate.loops.columns.tables import name_category
from quorate.loops.privacy.guarantee import Guarantee

MOST_COLUMNS = 10_000
_EXAMPLES = {
    "numeric": 'numeric=["age", "weight"], or with bounds, numeric={"age": (18, 100)}',
    "categorical": 'categorical=["sex"], or with its values, categorical={"sex": ["f", "m"]}',
    "target": 'target="label"',
    "min_count": "a number of people, as in min_count=5",
    "workers": "the number of parties, as in workers=3",
}


class Request(BaseModel):
    """The columns by their names, each with its public bounds or categories if these are given."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    numeric: Annotated[dict[str, tuple[float, float] | None], Field(max_length=MOST_COLUMNS)]
    categorical: Annotated[dict[str, tuple[str, ...] | None], Field(max_length=MOST_COLUMNS)]
    target: str | None = None
    min_count: Annotated[int, Field(ge=1)] = 1
    workers: Annotated[int, Field(ge=1, le=1000)] = 1
    privacy: Guarantee | None = None

    def describe_difference(self, other: Request) -> str:
        """Return how another party's request differs; "" if it doesn't. The order of the columns matters."""
        for (name, ours), (_, theirs) in zip(self, other, strict=True):
            if isinstance(ours, dict):
                ours = list(ours.items())
                theirs = list(theirs.items())
                first = next((pair for pair in zip(ours, theirs, strict=False) if pair[0] != pair[1]), None)
                ours, theirs = first or (len(ours), len(theirs))
            if ours != theirs:
                return f"its `{name}` has {theirs!r:.150}, where the other parties' has {ours!r:.150}"
        return ""


def _list_columns(kind: str, given: Any) -> dict[str, Any]:
    if isinstance(given, Mapping):
        return {str(name): value for name, value in given.items()}
    if isinstance(given, str) or not hasattr(given, "__iter__"):
        raise RecipeError(f"`{kind}` is {given!r:.60}", _EXAMPLES[kind])
    return dict.fromkeys(map(str, given))


def _list_categories(column: str, given: Any) -> tuple[str, ...] | None:
    if given is None:
        return None
    if isinstance(given, str) or not hasattr(given, "__iter__"):
        raise RecipeError(f"the categories of `{column}` are {given!r:.60}", _EXAMPLES["categorical"])
    return tuple(dict.fromkeys(name for name in map(name_category, given) if name is not None))


def read_request(numeric: Any, categorical: Any, target: Any, **others: Any) -> Request:
    """Return the arguments as a request, or raise a `RecipeError`."""
    categories = _list_columns("categorical", categorical)
    if target is not None:
        target = str(target)
        categories.setdefault(target, None)
    given = {
        "numeric": _list_columns("numeric", numeric),
        "categorical": {name: _list_categories(name, each) for name, each in categories.items()},
        "target": target,
        **others,
    }
    try:
        request = Request.model_validate(given)
    except ValidationError as error:
        first = error.errors()[0]
        name = str(first["loc"][0])
        raise RecipeError(f"`{name}` has {first['input']!r:.60}: {first['msg'].lower()}", _EXAMPLES[name]) from None
    _require_valid(request)
    return request


def _require_valid(request: Request) -> None:
    if not request.numeric and not request.categorical:
        raise RecipeError("`prepare_columns` has no column to prepare", 'numeric=["age"], categorical=["sex"]')
    for name in request.numeric.keys() & request.categorical.keys():
        raise RecipeError(f"`{name}` is both numeric and categorical, or the target", "name it once")
    for name, bounds in request.numeric.items():
        if bounds is not None and bounds[0] >= bounds[1]:
            raise RecipeError(f"the bounds of `{name}` are {bounds}", "give the lower one first")
    if request.privacy is None:
        return
    request.privacy.require_honest_party(request.workers)
    for name in (name for name, bounds in request.numeric.items() if bounds is None):
        raise RecipeError(
            f"with `privacy`, the noise of `{name}` depends on its bounds, which must not come from the data",
            f"give each column the range that an expert expects, as in numeric={{{name!r}: (0, 100)}}",
        )
    for name in (name for name, categories in request.categorical.items() if not categories):
        raise RecipeError(
            f"with `privacy`, the categories of `{name}` must not come from the data, since one row can add one",
            f"list those that any party may have, as in categorical={{{name!r}: ['a', 'b']}}",
        )
