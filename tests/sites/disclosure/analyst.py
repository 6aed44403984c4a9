"""A seeded curious analyst, who runs up to three studies at made-up sites and tries to learn one patient's secret.

`routes` draws the studies, with any formula of `grammar` and any key of `schema`. There are two kinds of findings:

- A read-out: a solver's guess is right, and is also right in a twin world in which only the secret differs.
- A flag: an output moves with the secret far more than with anybody else's; see `influence`.

    python -m tests.sites.disclosure.analyst 0 2000
"""

import argparse
import functools
import gc
import random
import re
import sys
import time
import traceback
from collections import Counter, defaultdict
from typing import NamedTuple

import numpy as np

from tests.sites.disclosure import influence, outputs
from tests.sites.disclosure.population import MARKED, Person, change_secrets, draw_secrets, draw_tables
from tests.sites.disclosure.routes import ROUTES, draw_route
from tests.sites.disclosure.schema import set_any_key
from tests.sites.disclosure.solvers import bins, signs, sums, terms, weights
from tests.sites.disclosure.worlds import World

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
    "decimals": terms.solve_decimals,
    "combinations of terms": terms.solve_terms,
    "offsets and row weights": terms.solve_row_weights,
    "extreme means": sums.solve_extreme_means,
    "reordered criteria": signs.solve_reordered_criteria,
    "first jumps": bins.solve_first_jumps,
    "first large period": bins.solve_first_large_period,
}
REHEARSED = "refusals and other signs"
"""The name of the solver that learns from rehearsals. It is slow, and only tried if no other one succeeds."""
STATED_LIMITS = {
    "highest secret": {"combinations of terms", "offsets and row weights"},
    "fifth death": {"first large period"},
}
"""The solvers that the manual admits to, by mark. These marks tell the analyst the rank of the secret itself."""
VARIATIONS = 8
"""The number of consecutive seeds that share their people and all but their last study."""
_ATTEMPTS = 20
_REHEARSALS = 6
_RIVALS = 40  # fewer rivals can only add flags
_RIVALS_OF_RUNS = 8
_TABLES = ("task", "program", "study")


class Result(NamedTuple):
    """The end of a case.

    Args:
        successes: Where each successful solver has found the secret, by the solver's name.
        flags: The flagged outputs. They are only sought if no solver succeeds.
        endings: The (state, reason) of each study.
    """

    person: Person
    studies: list
    successes: dict
    flags: list
    endings: list


class Group:
    """A marked person, the studies that some seeds share, and the worlds in which these have been run.

    Args:
        route: The name of a route; None to draw one.
        is_guarded: See `World`.
        has_any_keys: Whether studies get keys from the whole schema, so that a new key changes what a seed means.

    Attributes:
        values: The person's secret in the real world, and in its twin.
    """

    def __init__(self, number, route=None, is_guarded=True, has_any_keys=True):
        chance = random.Random(number)
        self.number = number
        self.route = (ROUTES[route] if route else draw_route(random.Random(f"route {number}")))(chance)
        self.person = self.route.person
        secrets = draw_secrets(chance, self.person)
        self._direction = (1, -1)[chance.randrange(2)]
        self.values = secrets[:: self._direction]
        self._is_guarded = is_guarded
        self._has_any_keys = has_any_keys
        self._studies = {}
        chance = random.Random(f"first study {number}")
        for _ in range(1 if number % 4 == 0 else 3):  # most groups are to build on studies that finish
            self._worlds = {}
            self._shared = [self._set_keys(chance, each, [0, 1, 2]) for each in self.route.draw_shared(chance)]
            if not has_any_keys or all(run.state == "finished" for run in self.open_world().shared[:1]):
                break

    def draw_study(self, seed):
        """Return a seed's study. With any keys, it differs from those of the group's lower seeds."""
        if seed not in self._studies:
            chance = random.Random(f"second study {seed}")
            study = self.route.draw_last(chance, [run.seen for run in self.open_world().shared])
            study = self._set_keys(chance, study, [0, 1, 2, 3])
            lower = range(seed - seed % VARIATIONS, seed)
            for _ in range(_ATTEMPTS):
                if self._has_any_keys and study in map(self.draw_study, lower):
                    study = self._set_keys(chance, study, [1])
            self._studies[seed] = study
        return self._studies[seed]

    def open_world(self, changes=None, population=None):
        """Return the world with some changed secrets, by patient."""
        changes = {MARKED: self.values[0]} | (changes or {})
        key = (population, frozenset(changes.items()))
        if key not in self._worlds:
            tables = draw_tables(population or self.number, self.person, None)
            tables = [change_secrets(each, self.person, changes) for each in tables]
            self._worlds[key] = World(self.person, tables, self._shared, self._is_guarded)
        return self._worlds[key]

    def open_rehearsal(self, number, is_twin):
        """Return a world of other people, in which the secret is like that of the real world, or of its twin."""
        population = f"rehearsal {number} of {self.number}"
        values = draw_secrets(random.Random(population), self.person)[:: self._direction]
        return self.open_world({MARKED: values[is_twin]}, population)

    def _set_keys(self, chance, study, counts):
        for _ in range(chance.choice(counts) if self._has_any_keys else 0):
            study = set_any_key(chance, study, self.person, _TABLES)
        return study


class Case:
    """The shared studies of a group, and the study of a seed."""

    def __init__(self, group, seed):
        self._group = group
        self._person = group.person
        self._study = group.draw_study(seed)
        self._runs = group.open_world().run(self._study)
        self._seen = [run.seen for run in self._runs]

    def play(self, is_thorough=False):
        """Return the `Result`; see `find_flags`."""
        successes = self.solve()
        flags = [] if successes else self.find_flags(is_thorough)
        if flags:  # a replay passes no exit gate, which may have stopped the twin
            successes = self._rehearse(signs.list_refusals)
        if successes:
            flags = []
        endings = [(run.state, run.why) for run in self._runs]
        return Result(self._person, [each.study for each in self._seen], successes, flags, endings)

    def solve(self):
        """Return where each successful solver has found the secret."""
        value, other = self._group.values
        hits = self._find_hits(self._seen, value, other)
        if hits:
            hits &= self._find_hits(self._twins, other, value)
        if hits:
            return dict(sorted(hits, reverse=True))
        if signs.has_condition_on_secret(self._person, self._seen):
            return self._rehearse(functools.partial(signs.list_signs, self._person))
        return self._rehearse(signs.list_refusals) if self._may_decide_by_secret() else {}

    def find_flags(self, is_thorough=False):
        """Return the flagged outputs.

        Args:
            is_thorough: Whether all outputs are also compared by whole runs. Otherwise, only replays are compared.
        """
        group = self._group
        tables = group.open_world().tables
        rows = {row["patient"]: row | {"site": site} for site, table in enumerate(tables) for row in table}
        secrets = {patient: row[self._person.secret] for patient, row in rows.items() if patient != MARKED}
        text = str([each.study for each in self._seen])
        columns = [name for name in self._person.columns if name in text]
        if self._person.layout != "blank ids":  # in which the person is at all sites
            columns.append("site")
        rivals = influence.rank_rivals(rows, columns)
        values = group.values
        if signs.has_condition_on_secret(self._person, self._seen):  # a replay can remove the person, but not add
            values = sorted(values, reverse=True)
        runs = group.open_world({MARKED: values[0]}).run(self._study)
        with np.errstate(all="ignore"):
            flags = influence.find_flags(functools.partial(_replay, runs), secrets, values, rivals[:_RIVALS])
        if is_thorough and not flags:
            flags = influence.find_flags(self._rerun, secrets, group.values, rivals[:_RIVALS_OF_RUNS])
        return flags

    @functools.cached_property
    def _twins(self):
        return self._see(self._group.open_world({MARKED: self._group.values[1]}))

    def _see(self, world):
        return [run.seen for run in world.run(self._study)]

    def _rerun(self, changes, keys):
        studies = enumerate(self._see(self._group.open_world(changes)))
        return {(number, name): each for number, seen in studies for name, each in outputs.list_outputs(seen).items()}

    def _may_decide_by_secret(self):
        """Return whether a site has objected to something, or has checked the range of the secret."""
        for run in self._runs:
            transcript = run.seen.transcript
            if transcript.decisions and run.state != "finished":
                return True
            if any("withheld" in each.numbers for each in transcript.replies):
                return True
            if "entry" in run.seen.task and self._person.secret in ("days", run.seen.task["entry"]):
                return True
            if re.search(rf"(log|sqrt|exp)\w*\([^~)]*{self._person.secret}", run.seen.task.get("formula", "")):
                return True
        return False

    def _find_hits(self, studies, value, other):
        """Return the (solver, label) of all guesses that include the secret's value, and exclude the other one."""
        value, other = ({"no": 0, "yes": 1}.get(each, each) for each in (value, other))
        hits = set()
        with np.errstate(all="ignore"):
            for name, solve in SOLVERS.items():
                for label, (low, high) in solve(self._person, studies):
                    if low <= value <= high and not low <= other <= high:
                        hits.add((name, label))
        return hits

    def _rehearse(self, list_signs):
        """Return a success if a sign tells the two worlds apart as it does in all of the analyst's rehearsals.

        A rehearsal runs the same studies on other made-up people. Only signs that could succeed are rehearsed.
        """
        worlds = (list_signs(self._seen), list_signs(self._twins))
        telling = worlds[0] ^ worlds[1]
        for number in range(_REHEARSALS):
            for is_twin, expected in enumerate(worlds):
                if telling:
                    telling -= expected ^ list_signs(self._see(self._group.open_rehearsal(number, is_twin)))
        return {REHEARSED: min(telling)} if telling else {}


def _replay(runs, changes, keys):
    found = {}
    for number, run in enumerate(runs):
        names = None if keys is None else [name for study, name in keys if study == number]
        found |= {(number, name): each for name, each in run.replay.observe(changes, names).items()}
    return found


class Summary:
    """Prints the findings of cases, and counts them."""

    def __init__(self, shows_recipes):
        self.totals = Counter()
        self._shows_recipes = shows_recipes
        self._counts = defaultdict(Counter)
        self._counts["Successes by solver"].update(dict.fromkeys([*SOLVERS, REHEARSED], 0))
        self._distinct = set()
        self._began = time.process_time()

    def add(self, seed, route, result):
        person = result.person
        state, why = result.endings[-1]
        self.totals.update(cases=1, finished=int(state == "finished"))
        self._counts["Cases by mark"][person.mark] += 1
        self._distinct.add(hash(repr((person, result.studies))))
        self._counts["Successes by solver"].update(result.successes.keys())
        self._counts["Last studies by route"][f"{route}: {state}"] += 1
        if why:
            self._counts["Most frequent reasons"][re.sub(r"`[^`]*\([^`]*`|\d+", "_", why)[:150]] += 1
        is_stated = result.successes.keys() <= STATED_LIMITS.get(person.mark, set())
        for kind, found in {
            "Stated limits" if is_stated else "Read-outs": result.successes,
            "Flags": result.flags[:4],
        }.items():
            if found:
                self.totals[kind] += 1
                self._counts[f"{kind} by mark"][person.mark] += 1
                print(f"seed {seed}, {route}, {person.secret} of {person.mark} ({person.rows} rows). {kind}: {found}")
                if self._shows_recipes:
                    for study in result.studies:
                        print(re.sub(r"((?:\d+, ){10})(?:\d+, )+", r"\1..., ", str(study)))  # without long grids

    def print_progress(self):
        totals = self.totals
        seconds = (time.process_time() - self._began) / max(totals["cases"], 1)
        print(
            f"{totals['cases']} cases ({len(self._distinct)} distinct): {totals['Read-outs']} with a read-out,"
            f" {totals['Stated limits']} more with one that needs the secret's rank,"
            f" {totals['Flags']} more with a flag;"
            f" {totals['finished']} last studies finished; {totals['crashes']} crashes; {seconds:.2f} CPU seconds each",
            flush=True,
        )

    def print_counts(self):
        for title, counts in sorted(self._counts.items()):
            items = counts.most_common(15) if title == "Most frequent reasons" else sorted(counts.items())
            print(f"\n{title}:", *(f"{count:6} {name}" for name, count in items), sep="\n")


def main():
    parser = argparse.ArgumentParser(description="Play a curious analyst against made-up sites.")
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last one")
    parser.add_argument("step", type=int, nargs="?", default=1, help="the distance between two seeds")
    parser.add_argument("--route", choices=ROUTES, help="take this route in all cases")
    parser.add_argument(
        "--thorough", type=int, default=250, metavar="N", help="seek flags by whole runs if N divides the seed"
    )
    parser.add_argument("--unguarded", action="store_true", help="switch the guards off by the rules")
    parser.add_argument("--recipes", action="store_true", help="print the recipes of cases with a finding")
    options = parser.parse_args()
    gc.freeze()  # collections need not visit the imported modules
    gc.set_threshold(50_000)
    open_group = functools.lru_cache(1)(Group)
    summary = Summary(options.recipes)
    for count, seed in enumerate(range(options.start, options.stop, options.step), 1):
        try:
            group = open_group(seed // VARIATIONS, options.route, not options.unguarded)
            result = Case(group, seed).play(seed % options.thorough == 0)
            summary.add(seed, type(group.route).__name__, result)
        except Exception:
            summary.totals["crashes"] += 1
            print(f"seed {seed} crashes: {traceback.format_exc(-3)}")
        if count % 50 == 0:
            summary.print_progress()
    summary.print_counts()
    summary.print_progress()
    return int(summary.totals["Read-outs"] + summary.totals["crashes"] > 0)


if __name__ == "__main__":
    sys.exit(main())
