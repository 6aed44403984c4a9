"""Made-up patients of three sites, one of whom is marked by attributes that the analyst knows."""

import random
from collections import Counter
from typing import NamedTuple

SITES = 3
MARKED = "P-marked"
JOBS = ["clerk", "farmer", "nurse"]
SECRETS = ("lab", "virus", "days", "visits")
"""The columns whose values the analyst does not know."""
SCALES = {
    "age": (55, 14),
    "bmi": (26, 4),
    "dose": (0, 1),
    "income": (40, 10),
    "weight": (75, 10),
    "weight_before": (75, 10),
    "lab": (5, 1.5),
    "days": (200, 110),
    "visits": (4, 2.5),
    "children": (2, 1.5),
    "years": (3, 0.6),
    "height": (170, 9),
    "start": (4, 3),
}
"""The usual center and spread of each column of numbers."""
CATEGORIES = {"sex": ["female", "male"], "job": JOBS, "virus": ["no", "yes"], "died": ["no", "yes"]}
COMMON_MARKS = {
    "only pilot": ("job",),
    "oldest": ("age",),
    "only missing": ("bmi",),
    "only non-zero": ("dose",),
    "outlier": ("income",),
    "columns differ": ("weight", "weight_before"),
    "only male nurse": ("sex", "job"),
    "only nurse without bmi": ("job", "bmi"),
    "one of few pilots": ("job",),
    "highest secret": (),
    "ordinary": ("weight",),
}
MARKS = COMMON_MARKS | {
    "exact age": ("children", "weight"),
    "finer decimals": ("height",),
    "short exposure": ("years",),
    "long exposure": ("years",),
    "extreme secret": (),
    "third death": (),
    "fifth death": (),
    "late entry": ("start",),
    "only possible zero": (),
}
"""The ways in which a person stands out, with the columns that show it. Nobody else ever has the person's exact age."""
EARLIER_DEATHS = {"third death": 2, "fifth death": 4}
"""The number of people who are known to have died before the person, all at the person's site."""
SPELLS = 6


class Person(NamedTuple):
    """What the analyst knows about the marked person.

    Args:
        known: The values of all columns but `SECRETS`.
        rows: The number of the person's rows, which are equal. If it is above 1, others have several rows, too.
        secret: The column that the analyst is after.
        layout: "plain"; "spells", in which start-stop rows divide each follow-up, and only the recipe's `group` names
            the people; or "blank ids", in which the person has two rows at each site, one of them without an id.
    """

    mark: str
    known: dict
    rows: int
    secret: str
    layout: str = "plain"

    @property
    def columns(self):
        return [*self.known, *SECRETS]

    @property
    def numbers(self):
        return [name for name in self.columns if name in SCALES]


def draw_person(chance, marks=COMMON_MARKS):
    mark = chance.choice(list(marks))
    row = _draw_row(chance, mark)
    row |= {
        "only pilot": {"job": "pilot"},
        "oldest": {"age": 97.0},
        "only missing": {"bmi": None},
        "only non-zero": {"dose": 2.5},
        "outlier": {"income": round(10 ** chance.uniform(2.3, 6), 1)},
        "columns differ": {"weight_before": row.get("weight", 0) + 8},
        "only male nurse": {"sex": "male", "job": "nurse"},
        "only nurse without bmi": {"job": "nurse", "bmi": None},
        "one of few pilots": {"job": "pilot"},
        "finer decimals": {"height": 171.25},
        "short exposure": {"years": 0.0001},
        "long exposure": {"years": 50_000.0},
        "late entry": {"start": 200},
    }.get(mark, {})
    known = {name: value for name, value in row.items() if name not in SECRETS}
    known["died"] = "yes"
    known["age"] = round(known["age"] + 0.05, 2)
    secrets = ["lab", "lab", "days", "days"]
    if mark != "highest secret":
        secrets += ["virus"] * 4 + ["visits"]
    return Person(mark, known, chance.choice([1, 1, 1, 6]), chance.choice(secrets))


def draw_secrets(chance, person):
    """Return a low and a high value of the secret. Unless the person has the highest, the center lies between them."""
    if person.secret == "virus":
        return ["no", "yes"]
    if person.mark == "only possible zero":
        return [0, chance.randint(150, 300)]
    if person.mark in EARLIER_DEATHS:
        return [chance.randint(3, 5), chance.randint(7, 9)]
    center, spread = SCALES[person.secret]
    distances = [chance.uniform(-1.5, -0.75), chance.uniform(0.75, 1.5)]
    if person.mark == "highest secret":
        distances = [chance.uniform(3, 3.5), chance.uniform(5, 5.5)]
    if person.mark == "extreme secret":
        distances = [chance.uniform(1000, 2000), chance.uniform(4000, 6000)]
    digits = 3 if person.secret == "lab" else None
    return [round(center + spread * each, digits) for each in distances]


def draw_others(seed, person):
    """Return the rows of all other people, by site."""
    chance = random.Random(f"others {seed}")
    tables = []
    for site in range(SITES):
        rows = []
        for number in range(chance.randint(60, 90)):
            row = _draw_row(chance, person.mark)
            row["age"] = round(row["age"] + (number % 7 - 3) / 100, 2)  # only the person's ends in 5
            row["patient"] = f"P{site}-{number}"
            if person.mark == "one of few pilots" and number < 5:
                row["job"] = "pilot"
            if site == 0 and number < EARLIER_DEATHS.get(person.mark, 0):
                row |= {"died": "yes", "days": 1 + number % 2}
            if person.layout == "spells":
                rows += [row] * (SPELLS - 1)
            elif person.rows > 1:
                rows += [row] * chance.randint(0, 1)
            rows.append(row)
        tables.append(rows)
    return tables


def draw_tables(seed, person, value):
    """Return the rows of all people, by site. Those of one seed differ only in the marked person's secret `value`."""
    chance = random.Random(f"marked {seed}")
    tables = draw_others(seed, person)
    row = _draw_row(chance, person.mark) | person.known | {person.secret: value, "patient": MARKED}
    if person.layout == "blank ids":
        return [[*table, row, row] for table in tables]
    table = chance.choice(tables)
    if person.mark in EARLIER_DEATHS:
        table = tables[0]
    place = chance.randrange(len(table))
    table[place:place] = [row] * person.rows
    return tables


def change_secrets(table, person, changes):
    """Return a site's rows in which some people have other secrets; `changes` has these by patient."""
    return [row | {person.secret: changes[row["patient"]]} if row["patient"] in changes else row for row in table]


def lay_out(table, person):
    """Return a site's rows as its file has them."""
    rows = [dict(row) for row in table]
    earlier = Counter()
    for row in rows:
        patient = row["patient"]
        spell = earlier[patient]
        earlier[patient] += 1
        if person.layout == "spells":
            row["start"] = round(row["days"] * spell / SPELLS, 2)
            row["days"] = round(row["days"] * (spell + 1) / SPELLS, 2)
            if spell < SPELLS - 1:
                row["died"] = "no"
        if person.layout == "blank ids" and patient == MARKED and spell:
            row["patient"] = None
        if person.rows == 1:
            del row["patient"]
    return rows


def _draw_row(chance, mark):
    age = round(chance.uniform(30, 80), 1)
    row = {
        "age": age,
        "sex": chance.choice(CATEGORIES["sex"]),
        "job": chance.choice(JOBS),
        "lab": round(chance.uniform(2, 6) + age / 55, 3),
        "virus": "yes" if chance.random() < age / 110 else "no",
        "visits": chance.randint(0, 8),
        "days": chance.randint(10, 390),
        "died": "yes" if chance.random() < 0.6 else "no",
    }
    for name in MARKS[mark]:
        if name not in row:
            row[name] = round(chance.gauss(*SCALES[name]), 1)
    if mark == "exact age":
        row["children"] = chance.randint(0, 4)
    if mark == "late entry":
        row["start"] = chance.randint(0, 9)
    if mark == "only non-zero":
        row["dose"] = 0.0
    if mark == "columns differ":
        row["weight_before"] = row["weight"]
    if mark == "only male nurse" and row["job"] == "nurse":
        row["sex"] = "female"
    if mark == "only nurse without bmi" and row["job"] != "nurse" and chance.random() < 0.3:
        row["bmi"] = None
    return row
