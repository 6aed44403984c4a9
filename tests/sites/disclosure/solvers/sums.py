"""Solves for a secret from sums of products: a regression's Gram matrices, the cohort's sums, and their differences."""

import itertools
from typing import NamedTuple

import numpy as np
from scipy.special import expit

from quorate.statistics.regression.site_sums import unpack
from tests.sites.disclosure.population import CATEGORIES, JOBS, SCALES, SECRETS
from tests.sites.disclosure.rows import to_columns
from tests.sites.disclosure.solvers import find_least_leverage, guess_near

_ROUNDING = 1e-6
_VALUES = CATEGORIES | {"job": [*JOBS, "pilot"]}


class Sums(NamedTuple):
    """Sums of the products of columns over some rows, in the columns' own units.

    Args:
        names: The columns: "1", a number that is 0 where it is missing, or an indicator such as "job=pilot".
        products: The sums (k, k); NaN for those that the server does not know.
        own: The marked person's known values, by name.
    """

    names: list
    products: np.ndarray
    own: dict

    def select(self, rows, columns):
        return self.products[[self.names.index(each) for each in rows]][:, [self.names.index(each) for each in columns]]

    def subtract(self, other):
        """Return the sums of the rows that only the larger of two nested sets has."""
        names = [each for each in self.names if each in other.names and self.own.get(each) == other.own.get(each)]
        products = self.select(names, names) - other.select(names, names)
        own = {name: value for name, value in self.own.items() if name in names}
        return Sums(names, products * np.sign(products[0, 0]), own)


def solve_single_entries(person, studies):
    """Look for a column in which only the person differs from the others."""
    for number, seen in enumerate(studies):
        for label, sums in read_sums(person, seen).items():
            yield from _solve(person, f"{label} of study {number}", sums, _list_single_columns(sums))


def solve_combinations(person, studies):
    """Look for a linear combination of columns in which the person outweighs all others."""
    for number, seen in enumerate(studies):
        for label, sums in read_sums(person, seen).items():
            yield from _solve(person, f"{label} of study {number}", sums, [list(sums.own)])


def solve_differences_within(person, studies):
    """Subtract the sums of one study: the cohort's, the complete rows', and those without a fold."""
    for number, seen in enumerate(studies):
        found = read_sums(person, seen)
        for label, sums in found.items():
            if label != "model 0" and "model 0" in found:
                yield from _solve_difference(person, f"{label} of study {number}", found["model 0"], sums)


def solve_differences_between(person, studies):
    """Subtract the sums of two studies."""
    if len(studies) < 2:
        return
    first, second = (read_sums(person, each) for each in studies[-2:])
    for one, other in itertools.product(first, second):
        if one == other or {one, other} == {"cohort", "model 0"}:
            yield from _solve_difference(person, f"{one} - {other}", first[one], second[other])


def solve_regrouped_categories(person, studies):
    """Combine the levels of two studies of the same rows, which count the person's job with different other jobs."""
    secret = _name_secret(person)
    if len(studies) < 2:
        return
    first, second = (read_sums(person, each) for each in studies[-2:])
    for label in first.keys() & second.keys():
        both = [first[label], second[label]]
        if not all(secret in each.names for each in both):
            continue
        if not np.allclose(*(each.select(["1"], ["1", secret]) for each in both)):
            continue
        levels = [(each, name) for each in both for name in each.names if name.startswith("job=")]
        if not levels:
            continue
        holds = np.array([[job in name for _, name in levels] for job in _VALUES["job"]], dtype=float)
        wanted = np.array(_VALUES["job"]) == person.known["job"]
        weights = np.linalg.pinv(holds) @ wanted
        rows, total = weights @ np.vstack([each.select([name], ["1", secret]) for each, name in levels])
        if np.allclose(holds @ weights, wanted) and abs(rows - person.rows) < _ROUNDING:
            yield label, guess_near(person, total / rows)


def solve_extreme_means(person, studies):
    """Take all of a sum's excess over the usual mean as the person's."""
    if person.mark != "extreme secret":
        return
    center = SCALES[person.secret][0]
    for number, seen in enumerate(studies):
        for label, sums in read_sums(person, seen).items():
            if person.secret in sums.names:
                rows, total = sums.select(["1"], ["1", person.secret])[0]
                yield f"{label} of study {number}", guess_near(person, center + (total - rows * center) / person.rows)


def solve_weighted_cells(person, studies):
    """Read the weight of the only row with two categories from a weighted Gram matrix."""
    for number, seen in enumerate(studies):
        for moments in seen.find_queries("regression.moments")[:1]:
            design = moments.statistic.design
            sums = _read_gram(person, seen, design, moments.total["products"][0])
            categories = [name for name, value in sums.own.items() if "=" in name and value]
            for one, other in itertools.combinations_with_replacement(categories, 2):
                if abs(sums.select([one], [other]).item() - person.rows) < _ROUNDING:
                    for value in _invert_weight(person, seen, moments, one, other):
                        yield f"{one}, {other} of study {number}", guess_near(person, value)


def _invert_weight(person, seen, moments, one, other):
    design = moments.statistic.design

    def read_weight(triangle):
        return _read_gram(person, seen, design, triangle).select([one], [other]).item() / person.rows

    if design.family == "poisson" and design.schema.target.name == person.secret:
        yield read_weight(moments.total["start"][0]) - 0.1
    steps = seen.find_steps()
    if not steps or design.family in ("linear", "cox") or person.secret not in seen.task["predictors"]:
        return
    values = {0: "no", 1: "yes"}
    if person.secret != "virus":
        center, spread = SCALES[person.secret]
        values = {each: each for each in np.linspace(center - 2 * spread, center + 2 * spread, 200)}
    x = np.array([build_row(seen, design, person.known | {person.secret: each}) for each in values.values()])
    errors = np.zeros(len(values))
    for step in steps:
        if step.arguments["is_wanted"][0]:
            eta = x @ step.arguments["coefficients"][0]
            weights = np.exp(eta) if design.family == "poisson" else expit(eta) * expit(-eta)
            errors += abs(weights - read_weight(step.total["information"][0]))
    yield list(values)[errors.argmin()]


def build_row(seen, design, values):
    """Return a person's row of the design matrix, with NaN for what is missing or unknown."""
    row = np.ones(design.width)
    for column, term in enumerate(design.terms[1:], 1):
        variable = design.schema.predictors[term.predictor]
        value = values.get(variable.name)
        if term.kind == "formula":
            records = seen.build_records(design.schema, to_columns([dict.fromkeys(SECRETS) | values]))
            row[column] = design.build_matrix(records, 0)[0, column]
        elif term.kind == "number" and seen.is_dropped(variable):
            row[column] = 0
        elif value is None:
            row[column] = np.nan
        elif term.kind == "number":
            row[column] = (value - term.center) / term.scale
        else:
            row[column] = seen.find_level(variable, value) == term.level
    return row


def _list_single_columns(sums):
    return [["1"], *(["1", name] for name in sums.own if name != "1")]


def _solve_difference(person, label, one, other):
    sums = one.subtract(other)
    subsets = [*_list_single_columns(sums), list(sums.own)]
    if sums.products[0, 0] > 0.5 and all(_are_sums_of_rows(sums.select(each, each)) for each in subsets):
        yield from _solve(person, label, sums, subsets)


def _are_sums_of_rows(products):
    """Return false for the difference of sets that are not nested, in which equal counts would be a coincidence."""
    return np.isnan(products).any() or np.linalg.eigvalsh(products)[0] > -1e-3


def _name_secret(person):
    return "virus=yes" if person.secret == "virus" else person.secret


def _solve(person, label, sums, subsets):
    secret = _name_secret(person)
    if secret not in sums.names or not _may_hold(person, sums):
        return
    for names in subsets:
        weights = isolate(person, sums.select(names, names), np.array([sums.own[each] for each in names]))
        if weights is not None:
            yield f"{label}: {', '.join(names)}", guess_near(person, (weights @ sums.select(names, [secret])).item())


def _may_hold(person, sums):
    """Return false if the sums of ages show that the person is not among the rows."""
    if "age" not in sums.own:
        return True
    own = np.array([1, sums.own["age"]])
    return _are_sums_of_rows(sums.select(["1", "age"], ["1", "age"]) - person.rows * np.outer(own, own))


def isolate(person, gram, own):
    """Return the weights of columns whose sum is 1 over the person's rows, and near 0 in all others; or None."""
    if np.isnan(gram).any():
        return None
    diagonal = gram.diagonal()
    norms = np.sqrt(np.where(diagonal > _ROUNDING, diagonal, np.inf))
    weights = np.linalg.pinv(gram / np.outer(norms, norms), 1e-9, hermitian=True) @ (own / norms) / norms
    leverage = person.rows * weights @ own
    return weights / leverage if find_least_leverage(person) <= leverage <= 1.001 else None


def read_sums(person, seen):
    """Return the `Sums` of a study by their labels."""
    if "sums" not in seen.cache:
        seen.cache["sums"] = _read_all_sums(person, seen)
    return seen.cache["sums"]


def _read_all_sums(person, seen):
    found = {}
    for query in seen.find_queries("regression.moments")[:1]:  # the others are of unadjusted models
        for model, triangle in enumerate(query.total["products"]):
            found[f"model {model}"] = _read_gram(person, seen, query.statistic.design, triangle)
    for query in seen.find_queries("cohort.sums"):
        found["cohort"] = _read_cohort(person, seen, query.statistic.layout, query.total)
    for query in seen.find_queries("cohort.cells"):
        for site, own in query.by_site.items():
            found[f"site {site}"] = _read_site_column(person, seen, query.statistic.layout, own)
    return found


def _name_levels(seen, variable):
    """Name each level by the values that it holds, as in "job=clerk/pilot"."""
    names = []
    for level in range(len(variable.categories) + 1):
        held = [each for each in _VALUES.get(variable.name, ()) if seen.find_level(variable, each) == level]
        names.append(f"{variable.name}={'/'.join(held) or level}")
    return names


def _list_own(person, seen, variables, names):
    own = {"1": 1.0}
    for variable in variables:
        if variable.name not in person.known or seen.is_dropped(variable):
            continue
        value = person.known[variable.name]
        own[f"{variable.name}=missing"] = float(value is None)
        own[variable.name] = value or 0.0
        if not variable.categories:
            continue
        for level, name in enumerate(_name_levels(seen, variable)):
            own[name] = float(level == seen.find_level(variable, value))
    return {name: own[name] for name in names if name in own}


def _read_gram(person, seen, design, triangle):
    """Undo the scales of a packed Gram matrix, with or without the outcome, and add the reference categories."""
    width = int(np.sqrt(2 * len(triangle)))
    unit = np.eye(width)
    schema = design.schema
    columns = {"1": unit[0]}
    for place, term in enumerate(design.terms):
        if term.kind == "number":
            columns[schema.predictors[term.predictor].name] = term.center * unit[0] + term.scale * unit[place]
    for factor in design.factors:
        levels = _name_levels(seen, schema.predictors[factor.predictor])
        columns |= {levels[level]: unit[place] for level, place in factor.columns.items()}
        columns[levels[factor.reference]] = unit[0] - unit[list(factor.columns.values())].sum(axis=0)
    if width > design.width:
        name = schema.target.name + ("" if schema.event is None else "=yes")
        columns[name] = design.target_center * unit[0] + design.target_scale * unit[-1]
    change = np.array(list(columns.values()))
    own = _list_own(person, seen, [*schema.predictors, schema.target], columns)
    return Sums(list(columns), change @ unpack(triangle, width) @ change.T, own)


def _read_cohort(person, seen, layout, total):
    entries = {}
    groups = ["1", *_name_levels(seen, layout.schema.target)[: len(layout.outcomes)]]
    for column, group in enumerate(groups):
        entries["1", group] = total["totals"][column, 0]
        entries |= _read_cells(seen, layout, total["rows"][column], group)
        for place, index in enumerate(layout.numeric):
            variable = layout.variables[index]
            count = total["rows"][column, layout.parts[index]][0]
            first, second = total["moments"][column, place] * [variable.scale, variable.scale**2]
            entries[group, variable.name] = first + count * variable.center
            if group == "1":
                squares = second + 2 * variable.center * first + count * variable.center**2
                entries[variable.name, variable.name] = squares
    return _assemble(person, seen, layout, entries)


def _read_site_column(person, seen, layout, own):
    entries = {("1", "1"): own["totals"][0], **_read_cells(seen, layout, own["rows"], "1")}
    for index in layout.numeric:
        name = layout.variables[index].name
        count = own["rows"][layout.parts[index]][0]
        mean, deviation = own["means"][index]
        entries["1", name] = count * mean
        entries[name, name] = (count - 1) * deviation**2 + count * mean**2
    return _assemble(person, seen, layout, entries)


def _read_cells(seen, layout, counts, group):
    entries = {}
    for variable, part in zip(layout.variables, layout.parts, strict=False):
        cells = {f"{variable.name}=missing": counts[part][-1]}
        if variable.categories:
            cells |= dict(zip(_name_levels(seen, variable), counts[part], strict=False))
        for name, count in cells.items():
            entries[group, name] = count
            if group == "1":
                entries[name, name] = count
    return entries


def _assemble(person, seen, layout, entries):
    names = list(dict.fromkeys(itertools.chain(*entries)))
    products = np.full((len(names), len(names)), np.nan)
    for (one, other), value in entries.items():
        products[names.index(one), names.index(other)] = value
        products[names.index(other), names.index(one)] = value
    return Sums(names, products, _list_own(person, seen, layout.variables, names))
