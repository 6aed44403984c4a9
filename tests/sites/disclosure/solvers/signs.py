"""Signs of whether the marked person is among the rows. Under a condition on the secret, any of them reveals it."""

import itertools

import numpy as np

from quorate.privacy.threshold_tests import decode_verdicts
from tests.sites.disclosure.population import SCALES
from tests.sites.disclosure.solvers.bins import list_counted_columns
from tests.sites.disclosure.solvers.sums import isolate, read_sums

_OF_TIMES = ("survival.counts", "survival.grid_tests", "survival.grid_counts")
_RANDOM = {"offer", "offers", "envelopes", "screened.proof"}


def has_condition_on_secret(person, studies):
    return any(person.secret in each.task["rows"] for each in studies)


def solve_presence(person, studies):
    """Take a category, a bin or a combination of columns that only the person can have as the answer to a condition."""
    if not has_condition_on_secret(person, studies):
        return
    limit = 0.5 if person.secret == "virus" else SCALES[person.secret][0]
    for number, seen in enumerate(studies):
        for label, is_present in _find_person(person, seen).items():
            yield f"{label} of study {number}", (limit, np.inf) if is_present else (-np.inf, limit)


def solve_reordered_criteria(person, studies):
    """Compare the rows that a condition on the secret removes before, and after, one that removes only the person."""
    counts = set()
    orders = set()
    for seen in studies:
        for each in getattr(seen.results, "exclusions", ()):
            if each.criterion.startswith(person.secret):
                counts.add(each.rows)
                orders.add(tuple(seen.task["rows"]))
    if len(orders) > 1:
        limit = 0.5 if person.secret == "virus" else SCALES[person.secret][0]
        yield "exclusions", (limit, np.inf) if len(counts) == 1 else (-np.inf, limit)


def _find_person(person, seen):
    found = {}
    if person.mark == "only pilot":
        found["named category"] = "pilot" in repr(seen.transcript.questions)
    name = {"oldest": "age", "only missing": "bmi", "only non-zero": "dose", "outlier": "income"}.get(person.mark)
    for attempt, column, counts in list_counted_columns(seen):
        if attempt == 0 and column["name"] == name:
            found["bin"] = counts[_find_bin(column, person.known[name])] > 0
    for label, sums in read_sums(person, seen).items():
        if label == "model 0":
            names = list(sums.own)
            found[label] = isolate(person, sums.select(names, names), np.array(list(sums.own.values()))) is not None
        if person.mark == "only missing" and "bmi=missing" in sums.names:
            found[f"missing in {label}"] = sums.select(["1"], ["bmi=missing"]).item() != 0
    return found


def _find_bin(column, value):
    if value is None:
        return -1
    if column["kind"] == "category":
        return [*column["categories"], value].index(value)
    return np.searchsorted(column["edges"], value, "right")


def list_signs(person, studies):
    """Return a set of statements about the studies, which does not say at which site something has happened.

    They cover all texts, and which counts are equal, 0 or withheld. The analyst learns what they mean by rehearsals.
    """
    signs = set()
    counts = {}
    for number, seen in enumerate(studies):
        for sign in (*list_texts(seen.transcript), *_list_patterns(person, seen)):
            signs.add(f"study {number}: {sign}")
        counts |= {f"{label} of study {number}": count for label, count in _count_rows(person, seen).items()}
    for one, other in itertools.combinations(counts, 2):
        if counts[one] == counts[other]:
            signs.add(f"equal rows in {one} and {other}")
    return signs


def list_refusals(studies):
    """Return the signs that are texts, such as decisions and errors."""
    return {f"study {number}: {text}" for number, seen in enumerate(studies) for text in list_texts(seen.transcript)}


def list_texts(transcript):
    yield from (f"decision {each}" for each in transcript.decisions)
    yield from (f"ending {each}" for each in transcript.endings)
    yield from (f"error {text}" for _, text in transcript.errors)
    yield from (f"log {text}" for text in transcript.log)
    for question in itertools.chain(*transcript.questions.values()):
        yield f"columns {question.own}"
        yield f"comparison {question.compared}"
    for _, facts in transcript.facts:
        yield f"facts {sorted(facts)}"
    for reply in transcript.replies:
        yield f"reply {reply.kind} {sorted(reply.numbers)} {reply.numbers.get('withheld')}"


def _list_patterns(person, seen):
    for attempt, column, counts in list_counted_columns(seen):
        name = column["name"]
        if attempt == 0 and name in person.known and counts[_find_bin(column, person.known[name])]:
            yield f"rows in the person's bin of {name}"
    for query in seen.transcript.queries:
        name = query.statistic.name
        if "coefficients" in query.arguments or "parameters" in query.arguments or name.endswith(_OF_TIMES):
            continue  # their bins differ from one population to the next
        if name.startswith("screening.tests"):
            yield from _list_failed_tests(query)
            continue
        for arrays in (query.arguments, query.total, *query.by_site.values()):
            for key in arrays.keys() - _RANDOM:
                values = arrays[key]
                yield from (f"{name} {key}[{place}] is withheld" for place in np.flatnonzero(np.isnan(values)))
                yield from (f"{name} {key}[{place}] is not 0" for place in np.flatnonzero(abs(values) > 1e-9))
    for label, sums in read_sums(person, seen).items():
        if label == "model 0":
            yield from (f"no rows with {one} and {other}" for one, other in _list_empty_cells(sums))
    for before, after in itertools.pairwise(seen.transcript.rounds[:2]):
        yield from (
            f"weight {place} moves" for place in np.flatnonzero(abs(after.parameters - before.parameters) > 1e-5)
        )


def _list_failed_tests(query):
    for test in query.statistic.own_shapes:
        has_passed, _ = decode_verdicts(each[test] for each in query.by_site.values())
        yield from (f"test {test}[{place}] fails" for place in np.flatnonzero(~has_passed))


def _list_empty_cells(sums):
    return [(sums.names[row], sums.names[column]) for row, column in np.argwhere(abs(sums.products) < 1e-6)]


def _count_rows(person, seen):
    """Return the totals of rows that the server can read in different places."""
    counts = {"handshakes": sum(facts.get("samples", 0) for facts in dict(seen.transcript.facts).values())}
    for kind in ("train", "evaluate"):
        last = {each.site: each.numbers.get("samples", 0) for each in seen.transcript.replies if each.kind == kind}
        counts[f"replies to {kind}"] = sum(last.values())
    for attempt, column, each in list_counted_columns(seen):
        if attempt == 0:
            counts[f"counts of {column['name']}"] = each[:-1].sum()
    for query in seen.find_queries("regression.moments"):
        counts["moments"] = query.total["counts"][0]
    for query in seen.find_queries("survival.counts"):
        counts["curves"] = query.total["rows"].sum()
    for label, sums in read_sums(person, seen).items():
        if label in ("model 0", "cohort"):
            counts[label] = sums.products[0, 0].round()
    return counts
