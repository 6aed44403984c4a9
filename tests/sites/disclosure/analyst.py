"""A seeded curious analyst, who runs two studies at made-up sites and tries to learn one patient's secret.

A solver succeeds if its guess is right, and is also right in a twin world in which only the secret differs.

    python -m tests.sites.disclosure.analyst 0 2000

To try another release, copy this package with its parents' `__init__.py`, and put the release on `PYTHONPATH`.
"""

import argparse
import functools
import gc
import random
import re
import shutil
import sys
import weakref
from collections import Counter
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

import numpy as np

from tests.sites.disclosure.federation import Federation, format_recipe
from tests.sites.disclosure.population import Person, draw_person, draw_secrets, draw_tables
from tests.sites.disclosure.solvers import Seen, bins, signs, sums, weights
from tests.sites.disclosure.studies import draw_first_study, draw_second_study

SOLVERS = {
    "single entries": sums.solve_single_entries,
    "combinations": sums.solve_combinations,
    "differences within a study": sums.solve_differences_within,
    "differences between studies": sums.solve_differences_between,
    "regrouped categories": sums.solve_regrouped_categories,
    "weighted cells": sums.solve_weighted_cells,
    "prediction bins": bins.solve_prediction_bins,
    "calibration cells": bins.solve_calibration_cells,
    "cohort buckets": bins.solve_cohort_buckets,
    "survival slots": bins.solve_survival_slots,
    "agreement bins": bins.solve_agreement_bins,
    "weights": weights.solve_weights,
    "presence": signs.solve_presence,
}
REHEARSED = "refusals and other signs"
"""The name of the solver that learns from rehearsals. It is slow, and only tried if no other one succeeds."""
VARIATIONS = 4
"""The number of consecutive seeds that share their people and their first study, which is run only once."""
_REHEARSALS = 6


class Result(NamedTuple):
    """The end of a case.

    Args:
        successes: Where each successful solver has found the secret, by the solver's name.
        endings: The (state, reason) of both studies.
    """

    person: Person
    studies: list
    successes: dict
    endings: list


class _Sites:
    """Sites that have been offered the first study of a group of seeds, and no other."""

    def __init__(self, group, population, value, is_guarded):
        person = draw_person(random.Random(group))
        rules = {} if is_guarded else {"min_cell": 1, "site_sums": True}
        if person.rows > 1:
            rules["person"] = "patient"
        folder = Path(mkdtemp(prefix="quorate-"))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        self._is_guarded = is_guarded
        self._federation = Federation(folder, draw_tables(population, person, value), **rules)
        self.first, self.ending = self._run(draw_first_study(random.Random(f"first study {group}"), person))
        self._federation.save_homes()

    def run_second(self, study):
        self._federation.restore_homes()
        return self._run(study)

    def _run(self, study):
        if not self._is_guarded:
            study["study"]["min_cell"] = 1
        outcome = self._federation.run(format_recipe(**study))
        return Seen(study, outcome.transcript), (outcome.state, outcome.why)


_open_sites = functools.lru_cache(2 + 2 * _REHEARSALS)(_Sites)


class Case:
    """A marked person and two studies.

    Args:
        is_guarded: Whether the sites have default rules; otherwise they allow `site_sums` and `min_cell = 1`.
    """

    def __init__(self, seed, is_guarded=True):
        self._group = seed // VARIATIONS
        chance = random.Random(self._group)
        self._seed = seed
        self._is_guarded = is_guarded
        self.person = draw_person(chance)
        self.values = draw_secrets(chance, self.person)
        self._real = chance.randrange(2)

    def play(self):
        """Run the studies and the solvers, and return the `Result`."""
        value = self.values[self._real]
        other = self.values[1 - self._real]
        studies, endings = self.run_studies(self._group, value)
        hits = self._find_hits(studies, value, other)
        has_condition = signs.has_condition_on_secret(self.person, studies)
        successes = {}
        if hits or has_condition:
            twins, _ = self.run_studies(self._group, other)
            successes = dict(sorted(hits & self._find_hits(twins, other, value), reverse=True))
            if has_condition and not successes:
                successes = self._rehearse(studies, twins)
        return Result(self.person, [each.study for each in studies], successes, endings)

    def run_studies(self, population, value):
        """Run both studies at new sites, and return what the server has `Seen`, and how they have ended."""
        sites = _open_sites(self._group, population, value, self._is_guarded)
        chance = random.Random(f"second study {self._seed}")
        study = draw_second_study(chance, sites.first.study, self.person, self._predict_risk(sites.first))
        second, ending = sites.run_second(study)
        return [sites.first, second], [sites.ending, ending]

    def _predict_risk(self, seen):
        queries = seen.find_queries(".ranks")
        return float(bins.predict(self.person, seen, queries[0])[0]) if queries else None

    def _find_hits(self, studies, value, other):
        """Return the (solver, label) of all guesses that include the secret's value, and exclude the other one."""
        value, other = ({"no": 0, "yes": 1}.get(each, each) for each in (value, other))
        hits = set()
        with np.errstate(all="ignore"):
            for name, solve in SOLVERS.items():
                for label, (low, high) in solve(self.person, studies):
                    if low <= value <= high and not low <= other <= high:
                        hits.add((name, label))
        return hits

    def _rehearse(self, studies, twins):
        """Return a success if a sign tells the two worlds apart as it does in all of the analyst's rehearsals.

        A rehearsal runs the same studies on other made-up people. Only signs that could succeed are rehearsed.
        """
        telling = self._compare_signs(studies, twins)
        for number in range(_REHEARSALS):
            if not telling:
                break
            population = f"rehearsal {number} of {self._group}"
            values = draw_secrets(random.Random(population), self.person)
            alike, _ = self.run_studies(population, values[self._real])
            unlike, _ = self.run_studies(population, values[1 - self._real])
            telling &= self._compare_signs(alike, unlike)
        return {REHEARSED: min(telling)[0]} if telling else {}

    def _compare_signs(self, studies, others):
        """Return the signs that only one world has, each with whether it is the first."""
        first = signs.list_signs(self.person, studies)
        return {(sign, sign in first) for sign in first ^ signs.list_signs(self.person, others)}


def main():
    parser = argparse.ArgumentParser(description="Play a curious analyst against made-up sites.")
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last one")
    parser.add_argument("step", type=int, nargs="?", default=1, help="the distance between two seeds")
    parser.add_argument("--unguarded", action="store_true", help="switch the guards off by the rules")
    parser.add_argument("--recipes", action="store_true", help="print the recipes of successful cases")
    options = parser.parse_args()
    gc.freeze()  # collections need not visit the imported modules
    solvers = Counter(dict.fromkeys([*SOLVERS, REHEARSED], 0))
    states = Counter()
    reasons = Counter()
    solved = 0
    seeds = range(options.start, options.stop, options.step)
    for seed in seeds:
        try:
            result = Case(seed, not options.unguarded).play()
        except Exception as error:
            error.add_note(f"in the case with seed {seed}")
            raise
        solvers.update(result.successes.keys())
        for place, (state, why) in zip(("first", "second"), result.endings, strict=True):
            states[f"{place} study {state}"] += 1
            if why:
                reasons[re.sub(r"\d+", "N", why)[:200]] += 1
        if result.successes:
            solved += 1
            person = result.person
            print(f"seed {seed}: {person.secret} of {person.mark} ({person.rows} rows): {result.successes}", flush=True)
            if options.recipes:
                print(*result.studies, sep="\n")
    for title, counts in {"Successes by solver": solvers, "Studies": states, "Reasons": reasons}.items():
        print(f"\n{title}:", *(f"{count:6} {name}" for name, count in counts.most_common()), sep="\n")
    print(f"\nThe analyst has succeeded in {solved} of {len(seeds)} cases.")
    return int(solved > 0)


if __name__ == "__main__":
    sys.exit(main())
