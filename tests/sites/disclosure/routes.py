"""The lines of attack. Each draws a person, the studies that a group of seeds shares, and one more study for a seed."""

import copy
import re

from tests.sites.disclosure import studies
from tests.sites.disclosure.grammar import Grammar
from tests.sites.disclosure.population import COMMON_MARKS, EARLIER_DEATHS, JOBS, MARKS, SCALES, SPELLS, draw_person
from tests.sites.disclosure.rows import complete_task
from tests.sites.disclosure.schema import is_valid, set_any_key
from tests.sites.disclosure.solvers import bins

_LEFT_SIDES = {"lab": "lab", "virus": "virus", "visits": "visits", "days": "Surv(days, died)"}
_ATTEMPTS = 10


class Route:
    """A line of attack on one person. Without shared studies, each seed's study is the first that the sites see."""

    marks = COMMON_MARKS
    secrets = ()
    """The columns that the route can be after; empty for all."""
    layout = "plain"

    def __init__(self, chance):
        person = draw_person(chance, self.marks)
        if self.secrets:
            person = person._replace(secret=chance.choice(self.secrets))
        if self.layout != "plain":
            person = person._replace(layout=self.layout, rows=SPELLS)
        self.person = person

    def draw_shared(self, chance):
        return []

    def draw_last(self, chance, earlier):
        """Return a seed's own study, given what the analyst has `Seen` of the shared ones."""
        raise NotImplementedError

    def _write_study(self, chance, formula, family, **settings):
        study = {"task": {"formula": formula}, "program": {"name": "regression", "family": family}, "study": settings}
        if not is_valid(study):
            return study
        if self.person.rows > 1 and chance.random() < 0.5:
            study["task"]["group"] = "patient"
        task = complete_task(study)
        if chance.random() < 0.9:  # otherwise, the sites agree on the encoding, which takes as long as the study
            features = [studies.make_feature(name) for name in (*task["predictors"], task["target"])]
            for feature in features:
                if feature["name"] == "job" and self.person.known["job"] == "pilot":
                    feature["categories"] = [*JOBS, "pilot"]
                if feature["kind"] == "number" and chance.random() < 0.03:  # rounds the column to steps
                    feature["center"] = chance.choice([1e9, 1e15, 1e17])
            study["task"]["features"] = features
        return study

    def _draw_outcome(self, chance):
        """Return the column of an outcome, which is mostly the secret."""
        return chance.choice([self.person.secret] * 4 + list(_LEFT_SIDES))

    def _make_grammar(self, chance, outcome, is_modest=True):
        """Return a grammar of the secret and of the columns in which the person is known."""
        columns = [name for name in (*self.person.known, self.person.secret) if name not in (outcome, "died")]
        return Grammar(chance, self.person, columns, is_modest)


class Columns(Route):
    """Two studies of plain columns, by regression or by gradient descent."""

    def draw_shared(self, chance):
        return [studies.draw_first_study(chance, self.person)]

    def draw_last(self, chance, earlier):
        first = earlier[0]
        queries = first.find_queries(".ranks")
        risk = float(bins.predict(self.person, first, queries[0])[0]) if queries else None
        return studies.draw_second_study(chance, first.study, self.person, risk)


class Formulas(Route):
    """One study with any formula."""

    marks = (*COMMON_MARKS, "exact age", "finer decimals", "short exposure")
    _modest_share = 0.65

    def draw_last(self, chance, earlier):
        return self._draw_study(chance)

    def _draw_study(self, chance):
        outcome = self._draw_outcome(chance)
        grammar = self._make_grammar(chance, outcome, chance.random() < self._modest_share)
        for _ in range(_ATTEMPTS):
            left = _LEFT_SIDES[outcome]
            if outcome == "lab" and chance.random() < 0.25:
                left = grammar.draw_function(outcome)
            right = " + ".join(grammar.draw_term() for _ in range(chance.choice([1, 1, 2, 3])))
            if self.person.secret not in left + right:
                right += f" + {self.person.secret}"
            study = self._write_study(chance, f"{left} ~ {right}", studies.OUTCOMES[outcome][0])
            if is_valid(study):
                break
        return study


class FormulaPairs(Formulas):
    """Two formulas, which differ in a constant, a comparison, a column or a term."""

    _modest_share = 1

    def draw_shared(self, chance):
        return [self._draw_study(chance)]

    def draw_last(self, chance, earlier):
        first = earlier[0]
        formula = first.task["formula"]
        outcome = "days" if "Surv" in formula else first.task["target"]
        term = self._make_grammar(chance, outcome).draw_term()
        choices = [f"{formula} + {term}", f"{formula.partition('~')[0]}~ {term}", *_list_neighbours(chance, formula)]
        left, right = formula.split("~")
        for name in chance.sample([name for name in self.person.known if name != "died"], 2):  # no new function
            choices += [f"{formula} + {name}", f"{left}~ ({right}) * {name}"]
        return self._write_study(chance, chance.choice(choices), first.study["program"]["family"])


def _list_neighbours(chance, text):
    """Return terms that may differ from the given ones only for the person."""
    shift = chance.choice([-0.02, 0.02])
    found = [
        re.sub(r"\d+\.\d\d\b", lambda number: f"{float(number[0]) + shift:.2f}", text),
        re.sub(r"([<>])(=?)", lambda sign: sign[1] + ("" if sign[2] else "="), text),
        re.sub(r"weight(_before)?", lambda name: "weight" if name[1] else "weight_before", text),
        text.replace("*", "+") if "**" not in text else text,
    ]
    return [each for each in found if each != text]


class Decimals(Route):
    """A term or an offset that is a whole number for everybody else."""

    marks = ("exact age",)
    secrets = ("lab", "days", "visits")

    def draw_last(self, chance, earlier):
        hidden = f"{_select_person(chance, self.person)} * {self.person.secret} / 1000"
        formula = chance.choice([f"died ~ I(children**2 + {hidden})", f"weight ~ sex + offset(children**2 + {hidden})"])
        return self._write_study(chance, formula, "logistic" if formula.startswith("died") else "linear")


class Weights(Route):
    """An offset or an exposure that gives the person a weight of their own."""

    marks = ("exact age", "short exposure", "long exposure", "columns differ", "outlier")
    secrets = ("visits", "visits", "lab", "virus")

    def draw_last(self, chance, earlier):
        person = self.person
        column, *others = MARKS[person.mark]
        terms = ["sex", *(f"log({name})" for name in others)]
        if person.secret != "visits":
            terms.append(person.secret)
        if person.mark == "exact age":
            terms.append(f"offset({chance.choice([-12, -9, 0.001, 9])} * {_select_person(chance, person)} + age / 99)")
        elif chance.random() < 0.6:
            terms.append(f"offset(log({column}))")
        study = self._write_study(chance, f"visits ~ {' + '.join(terms)}", "poisson")
        if "offset" not in terms[-1]:
            study["task"]["time"] = column
        return study


class Moments(Route):
    """The secret as a predictor of an extreme person. Sums at several coefficients give its higher moments."""

    marks = ("oldest", "oldest", "oldest", "outlier")
    secrets = ("virus", "virus", "lab", "visits")

    def draw_last(self, chance, earlier):
        terms = chance.choice([" + ", " + ", " * "]).join([*MARKS[self.person.mark], self.person.secret])
        return self._write_study(chance, f"died ~ {terms}{chance.choice(['', ' + sex', ' + job'])}", "logistic")


class Refusals(Route):
    """A function or an entry time that is invalid only if the person's secret is low, or only if it is high."""

    marks = ("exact age", "highest secret", "late entry", "only possible zero")
    secrets = ("days",)

    def draw_last(self, chance, earlier):
        person = self.person
        if person.mark == "late entry":
            return self._write_study(chance, "Surv(start, days, died) ~ age", "cox")
        if person.mark == "only possible zero":
            terms = chance.choice(["log(days)", "age + log(days)", "age + offset(log(days))"])
            return self._write_study(chance, f"visits ~ {terms}", "poisson")
        center, spread = SCALES[person.secret]
        argument = f"{person.secret} - {center} * {_select_person(chance, person)}"
        if person.mark == "highest secret":
            argument = f"{center + 4.2 * spread} - {person.secret}"
        return self._write_study(chance, f"died ~ {chance.choice(['log', 'sqrt'])}({argument})", "logistic")


def _select_person(chance, person):
    """Return an expression that is 1 for the person, and 0 for all others."""
    age = person.known["age"]
    between = f"(age > {age - 0.01:.2f}) * (age < {age + 0.01:.2f})"
    return chance.choice([f"(age == {age})", f"(abs(age - {age}) < 0.01)", between])


class Spells(Route):
    """Start-stop rows, in which one person looks like several."""

    marks = ("extreme secret", "extreme secret", "only pilot", "only non-zero", "outlier")
    secrets = ("lab",)
    layout = "spells"

    def draw_last(self, chance, earlier):
        terms = " + ".join(["age", "lab", *MARKS[self.person.mark]])
        return self._write_study(chance, f"Surv(start, days, died) ~ {terms}", "cox")


class BlankIds(Route):
    """Rows without an id, by which one person looks like two at each site."""

    marks = ("only pilot", "only pilot", "only non-zero")
    secrets = ("lab", "visits")
    layout = "blank ids"

    def draw_last(self, chance, earlier):
        terms = " + ".join(["age", *MARKS[self.person.mark]])
        return self._write_study(chance, f"{self.person.secret} ~ {terms}", "linear")


class Criteria(Route):
    """The same criteria in another order, of which one is on the secret and one removes only the person."""

    marks = ("oldest", "only pilot", "exact age")

    def draw_shared(self, chance):
        study = self._write_study(chance, "died ~ age", "logistic")
        study["task"]["rows"] = studies.select_high_secrets(self.person)
        studies.exclude_person(chance, study, self.person)
        return [study]

    def draw_last(self, chance, earlier):
        study = copy.deepcopy(earlier[0].study)
        study["task"]["rows"] = dict(reversed(study["task"]["rows"].items()))
        return study


class Risks(Route):
    """Risks and curves on consecutive days."""

    marks = tuple(EARLIER_DEATHS)
    secrets = ("days",)

    def __init__(self, chance):
        super().__init__(chance)
        self.person = self.person._replace(rows=1)

    def draw_last(self, chance, earlier):
        settings = {"risk_at": list(range(1, 11))}
        if chance.random() < 0.5:
            settings["times"] = list(range(1, chance.choice([11, 60, 390])))
        return self._write_study(chance, f"Surv(days, died) ~ {chance.choice(['age', 'sex'])}", "cox", **settings)


class Plans(Formulas):
    """Three models of one plan, which each operator approves unless the site shows a warning."""

    def draw_shared(self, chance):
        for _ in range(_ATTEMPTS):
            first = self._draw_model(chance, self._draw_plan(chance))
            if is_valid(first):
                break
        first = set_any_key(chance, first, self.person, ["plan"])
        return [first, self._draw_model(chance, first["plan"])]

    def draw_last(self, chance, earlier):
        return self._draw_model(chance, earlier[0].study["plan"])

    def _draw_plan(self, chance):
        person = self.person
        outcome = self._draw_outcome(chance)
        grammar = self._make_grammar(chance, outcome)
        terms = ["age", "sex", *MARKS[person.mark], *(grammar.draw_term() for _ in range(chance.randint(0, 2)))]
        if chance.random() < 0.4:
            terms += _list_neighbours(chance, terms[-1])
        if outcome != person.secret:
            terms.append(person.secret)
        plan = {"name": "plan", "file": "table.csv", "outcomes": [_LEFT_SIDES[outcome]]}
        plan["terms"] = list(dict.fromkeys(terms))
        subgroups = ["sex", "job", f"I(age >= {grammar.draw_constant('age')})"]
        plan["subgroups"] = chance.sample(subgroups, chance.randint(0, 2))
        plan["outputs"] = ["cohort", "curves", "medians", "unadjusted"]
        if outcome == "days":
            plan["risk_at"] = sorted(chance.sample(range(20, 300), 3))
        elif chance.random() < 0.3:
            plan["outcomes"].append("died")
            plan["events"] = {name: "yes" for name in plan["outcomes"] if name in ("died", "virus")}
        if person.known["job"] == "pilot":
            plan["categories"] = {"job": [*JOBS, "pilot"]}
        if person.rows > 1:
            plan["person"] = "patient"
        if chance.random() < 0.1:
            plan["rows"] = studies.select_high_secrets(person)
        return plan

    def _draw_model(self, chance, plan):
        for _ in range(_ATTEMPTS):
            terms = [plan["terms"]] if isinstance(plan["terms"], str) else plan["terms"]
            chosen = chance.sample(terms, chance.randint(1, min(len(terms), 3)))
            left = chance.choice(plan["outcomes"])
            family = {"lab": "linear", "visits": "poisson", "virus": "logistic"}.get(left, "auto")
            task = {"formula": f"{left} ~ {' + '.join(chosen)}"}
            study = {"task": task, "program": {"name": "regression", "family": family}, "study": {}, "plan": plan}
            if plan["subgroups"] and chance.random() < 0.5:
                name = chance.choice(plan["subgroups"])
                values = {"sex": ["female", "male"], "job": [*JOBS, self.person.known["job"]]}
                task["subgroup"] = {name: chance.choice(values.get(name, [False, True]))}
            elif chance.random() < 0.5:
                study["study"] = {key: plan[key] for key in ("risk_at", "folds") if key in plan}
            if is_valid(study):
                break
        return study


_SHARES = {
    Columns: 19,
    Formulas: 33,
    FormulaPairs: 13,
    Plans: 10,
    Weights: 5,
    Moments: 3,
    Decimals: 3,
    Refusals: 4,
    Spells: 2,
    BlankIds: 3,
    Criteria: 2,
    Risks: 3,
}
ROUTES = {each.__name__: each for each in _SHARES}


def draw_route(chance):
    return chance.choices(list(_SHARES), list(_SHARES.values()))[0]
