"""The names of a fitted model's terms."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from quorate.statistics.inputs.design import OTHER, Factor
from quorate.statistics.regression.problem import Problem, _find_reference
from quorate.tasks.formula.matrix import Part

INTERCEPT = "(intercept)"
_LISTED = 12


@dataclass(frozen=True)
class Labels:
    """Names the terms of a model.

    Args:
        sites: The name of each site, by its number.
    """

    problem: Problem
    sites: Mapping[int, str]

    def name_variable(self, predictor: int) -> str:
        """Return the name of a predictor, or for -1 that of the sites."""
        names = [each.name for each in self.problem.design.schema.predictors]
        return names[predictor] if predictor >= 0 else "(site)" if "site" in names else "site"

    def name_level(self, predictor: int, level: int) -> str:
        """Return the name of a category, or of a site."""
        if predictor < 0:
            return self.sites.get(level, str(level))
        return (*self.problem.design.schema.predictors[predictor].categories, OTHER)[level]

    def find_reference(self, factor: Factor) -> int:
        """Return the level with which the others are compared: the first with rows, if the chosen one has none."""
        return _find_reference(self.problem.design, self.problem.products, factor)

    def _name_with_members(self, predictor: int, level: int) -> str:
        """Return the name of a level and of the categories that are counted with it, such as "III or IV"."""
        design = self.problem.design
        if predictor < 0 or design.recoding is None or design.is_dropped(predictor):
            return self.name_level(predictor, level)
        names = design.recoding.list_members(design.schema, predictor, level)
        own = self.name_level(predictor, level)
        return " or ".join(names if own in names else [*names, own])

    def _find_reference_level(self, predictor: int) -> int:
        """Return the reference of a predictor, which may have no main effect."""
        design = self.problem.design
        factor = next((each for each in design.factors if each.predictor == predictor), None)
        return design._references.get(predictor, 0) if factor is None else self.find_reference(factor)

    def _describe_parts(self, parts: Sequence[Part]) -> dict[str, str]:
        """Name a function of columns, or an interaction."""
        names = []
        levels = []
        for part in parts:
            if part.factor < 0 and part.atom.spline is None:
                names.append(part.atom.label)
                continue
            if part.atom.spline is not None and part.atom.spline.is_cut:
                levels.append(part.atom.spline.intervals[part.place + 1])
                names.append(f"{part.atom.label}{levels[-1]}")
                continue
            levels.append(str(part.place + 1) if part.factor < 0 else self.name_level(part.factor, part.place))
            names.append(f"{part.atom.label}[{levels[-1]}]")
        variable = ":".join(part.atom.label for part in parts)
        found = {"term": ":".join(names), "variable": variable, "category": ":".join(levels)}
        spline = parts[0].atom.spline
        if len(parts) == 1 and spline is not None and spline.is_cut:
            found["reference"] = spline.intervals[0]
        return found

    def describe(self, column: int) -> dict[str, str]:
        """Return the fields of a `Coefficient` that name a term."""
        design = self.problem.design
        term = design.terms[column]
        if term.kind == "intercept":
            return {"term": INTERCEPT}
        if term.kind == "formula":
            return self._describe_parts(design._get_parts(column))
        variable = self.name_variable(term.predictor)
        if term.kind == "number":
            return {"term": variable, "variable": variable}
        factor = next(each for each in design.factors if each.predictor == term.predictor)
        category = self.name_level(term.predictor, term.level)
        reference = self._name_with_members(term.predictor, self.find_reference(factor))
        return {"term": f"{variable}[{category}]", "variable": variable, "category": category, "reference": reference}

    def list_terms(self, columns: Iterable[int]) -> str:
        """Format the names of the terms with these indices as a list for a sentence."""
        return list_names([self.describe(column)["term"] for column in columns])


def list_names(names: Iterable[str]) -> str:
    """Format names as a quoted, comma-separated list, truncated after the first twelve."""
    quoted = [f"`{name}`" for name in names]
    return ", ".join(quoted[:_LISTED]) + f" and {len(quoted) - _LISTED} more" * (len(quoted) > _LISTED)
