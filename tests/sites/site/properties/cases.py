"""Generates a case from a seed: a data folder, rules, and recipes with the behaviour of their server."""

from dataclasses import dataclass

import tomli_w

from quorate.tasks.readers import census, click_logs
from tests.sites.site.properties import task_settings
from tests.sites.site.properties.choices import Choices, without_none
from tests.sites.site.properties.folders import FIXED_COLUMNS, HEADINGS, OTHER_CELLS, Folder
from tests.sites.site.properties.task_settings import MODELS, TASKS

SITES = 3
_HEADERS = {
    "census": (*census.COLUMNS, "income"),
    "clicks": tuple(click_logs.HEADER),
    "ratings": ("userId", "movieId", "rating", "timestamp"),
}


@dataclass(frozen=True)
class Script:
    """What the server does in a training.

    Args:
        requests: (kind, round, numbers) of each.
        counts: how often it has rows counted, if the sites agree on their columns.
        compares: whether it has the site compare its data with others.
        counted: a column that it adds to those that the site has named.
        settled: settings of the task that it adds to those on which the sites have agreed.
    """

    requests: tuple
    counts: int
    compares: bool
    counted: dict | None
    settled: dict


@dataclass(frozen=True)
class Offer:
    """A training that the server offers.

    Args:
        tightened: the site decides with no limits of people and epsilon, and has them when the training begins.
    """

    recipe: dict
    script: Script
    tightened: bool


@dataclass(frozen=True)
class Case:
    seed: int
    folder: Folder
    rules: dict
    offers: tuple

    def __str__(self):
        lines = [f"seed {self.seed}: {self.folder}", "# rules.toml", tomli_w.dumps(self.rules)]
        for number, offer in enumerate(self.offers):
            lines += [f"# recipe {number}: {offer.script}, tightened={offer.tightened}", tomli_w.dumps(offer.recipe)]
        return "\n".join(lines)


def generate(seed):
    """Return the case of a seed."""
    draw = Choices(seed)
    (task,) = draw.choices(list(TASKS), [each.weight for each in TASKS.values()])
    folder, rules = _site(draw, task)
    count = draw.one(1, 1, 2, 2, 3) if _limit(rules) else draw.one(1, rare=(2, 3))
    offers = tuple(_offer(draw, folder, rules) for _ in range(count))
    return Case(seed, folder, rules, offers)


def _limit(rules):
    return min((rules[key] for key in ("epsilon_total", "epsilon_year") if key in rules), default=None)


def _site(draw, task):
    """Return the plan of a data folder, and rules to go with it."""
    format, suffix = draw.choice(TASKS[task].formats)
    files = draw.one("all", "pattern", "folder", "folder")
    base = "public/" if files == "folder" else draw.one("", "public/")
    person = {"table": "patient", "records": "patient", "ratings": "userId"}.get(format, "")
    person = (
        (person if draw.chance(0.1 if format == "ratings" else 0.4) else "")
        if person
        else draw.one("", rare=("patient", ""))
    )
    columns, forbidden = _column_rules(draw, format)
    folder = Folder(
        task=task,
        format=format,
        suffix=suffix,
        default=TASKS[task].default,
        base=base,
        rows=draw.one(40, rare=(6, 12, 14, 24)),
        repeats=draw.one(2, 3) if format == "ratings" else draw.one(1, 2, 2, rare=(3, 6)),
        by_person=bool(person) and format in ("table", "records", "ratings"),
        blank=draw.one(0.0, 0.0, 0.0, 0.2, rare=(0.8,)),
        files=files,
        forbidden=forbidden,
        other_cells=draw.choice(OTHER_CELLS),
        other_files=draw.one("values", "length", "damaged"),
        site_file=draw.one("root", "beside"),
        letters=draw.one(3, 10, 30),
        trap=draw.chance(0.15),
    )
    limited = draw.chance(0.4)
    total, year = draw.one((3.0, None), (8.0, None), (None, 3.0), (8.0, 4.0), (1.0, None)) if limited else (None, None)
    rules = {
        "tasks": draw.one([task], list(TASKS)) if draw.chance(0.99) else ["digits"],
        "files": _file_rule(draw, folder),
        **columns,
        "person": person or None,
        "min_people": draw.one(None, None, None, 12, rare=(16, 30)),
        "min_cell": None if task == "table" else 1,  # or tasks with weights for categories need noise
        "secure_aggregation": draw.one(None, False, False, False),
        "approve": draw.one("rules", "rules", "rules", "ask"),
        "epsilon_total": total,
        "epsilon_year": year,
        "delta": draw.one(None, None, 1e-7, 1e-3) if limited else None,
        "trust_server_noise": draw.one(None, None, None, True, False) if limited else None,
        "models": draw.one(None, None, list(MODELS.values()), ["models/other"]) if task in MODELS else None,
    }
    return folder, without_none(rules)


def _file_rule(draw, folder):
    if folder.files == "all":
        return None
    if folder.format in ("folders", "mnist"):
        return draw.one(["public", "tests"], ["public", "public/*", "tests", "tests/*"])
    pictures = ["pictures", "pictures/*"] if folder.task == "images" else []
    if folder.files == "pattern":
        return [folder.name("set?"), *pictures]
    return [*draw.one(["public/*"], ["public", "public/*"]), *pictures]


def _column_rules(draw, format):
    """Return the rules about columns, and the headings of those that they, or `site.toml`, forbid."""
    if format in FIXED_COLUMNS and draw.chance(0.15):
        name = FIXED_COLUMNS[format][0]
        others = [each for each in _HEADERS[format] if each != name]
        return draw.one({"never": [name]}, {"columns": others}), (name,)
    if format not in ("table", "records"):
        return {}, ()
    ignored = ("remark",) if format == "table" else ()
    names = draw.sample(["patient", "income", "diagnosis" if format == "table" else "Dx"], draw.one(1, 2, 3))
    forbidden = (*(HEADINGS.get(each, each) for each in names), *ignored)
    how = draw.one("never", "never", "columns", "columns", "none")
    if how == "never":
        return {"never": [draw.one(each, each.upper(), HEADINGS.get(each, each)) for each in names]}, forbidden
    if how == "columns":
        usual = ["patient", "age", "ward", "weight", "income", "diagnosis", "text", "label"]
        return {"columns": [each for each in usual if HEADINGS.get(each, each) not in forbidden]}, (*forbidden, "extra")
    return {}, ignored


def _privacy(draw, rules, folder):
    limit = _limit(rules)
    unit = draw.one("client", "example", rare=("both", "both", "none")) if limit else draw.one(*["none"] * 8, "example")
    if folder.format == "none" and unit != "none":  # DP-SGD on all of the digits takes seconds
        unit = "client"
    noise = draw.one("central", "local", "tree", "distributed") if unit in ("client", "both") else None
    is_secure = draw.chance(0.97 if rules.get("secure_aggregation", True) or noise == "distributed" else 0.05)
    found = {}
    if is_secure:
        found |= {
            "secure_aggregation": draw.one(True, "key_holders", "pairwise"),
            "min_clients": draw.one(None, 3, rare=(2, 3, 3)),
            "members": ["0" * 64] * SITES if draw.chance(0.01) else None,
            "bits": draw.one(None, rare=(8, 16)),
            "value_range": draw.one(None, 64.0, rare=(0.001,)),
        }
        found["results_by_client"] = True if found["value_range"] == 64.0 else None
    if noise:
        found |= {"noise": noise, "noise_multiplier": draw.one(2.0, 4.0, 6.0, 8.0), "clip_norm": draw.one(0.1, 1.0)}
        found["clip_quantile"] = 0.5 if draw.chance(0.2 if noise == "central" and not is_secure else 0.005) else None
    if unit in ("example", "both"):
        found |= {"example_clip_norm": 1.0, "example_noise_multiplier": draw.one(2.0, 6.0, 12.0)}
        found["count_noise_multiplier"] = draw.one(None, 16.0, 32.0, rare=(1.0,))
    if unit != "none":
        found["delta"] = draw.one(None, None, None, 1e-7, 0.01, 0.9)
        found["max_epsilon"] = draw.one(limit, rare=(None, 100.0))
        found["ledger"] = draw.one(None, None, "other.jsonl")
    return without_none(found)


def _offer(draw, folder, rules):
    task, privacy = task_settings.generate(folder.task, draw, folder), _privacy(draw, rules, folder)
    noise, by_example = privacy.get("noise"), "example_clip_norm" in privacy
    if noise and folder.task == "table" and draw.chance(0.9):  # with such noise, sites can't agree on columns
        task.setdefault("features", task_settings.table_features(draw, folder))
    may_be_late = noise in (None, "tree", "local") and privacy.get("secure_aggregation") != "pairwise"
    rounds, is_buffered = draw.one(1, 2, 3), draw.chance(0.1 if may_be_late else 0.01)
    program = {"name": "fed_buff", "buffer": SITES, "concurrency": SITES} if is_buffered else {"name": "federated"}
    program |= {} if is_buffered else {"cohort": SITES, "quorum": SITES, "partial": draw.one(None, True)}
    program |= {
        "rounds": rounds,
        "epochs": draw.one(None, None, 2),
        "batch": "full" if folder.format == "none" else draw.one("full", "full", 8, 16, rare=(2,)),
        "held_out": draw.one(*[None] * 5, 0.1, 0.35, rare=(0.5, 0.9)),
        "require": draw.one(None, rare=({"samples": 1},)),
    }
    if privacy.get("bits") == 16 and not noise and not by_example:  # an auditor that no site's rules list
        program["audits"], privacy["auditors"] = 1, [{"name": "stranger", "key": "ab" * 32}]
    if draw.chance(0.01):
        program = draw.one({"name": "volunteers", "steps": 2, "batch": 2}, {"name": "synchronous_sgd", "steps": 2})
    algorithms = [None, "fed_avg", "fed_prox"]
    algorithms += [] if by_example or is_buffered else ["fed_sgd", "ditto"]
    algorithms += [] if by_example or is_buffered or noise else ["scaffold", "fed_nova", "fed_dyn"]
    algorithm = draw.one(*algorithms, rare=("fed_per", "fed_rep", "local_only", "scaffold"))
    if algorithm == "fed_sgd":
        program["epochs"] = None
    stops_early = draw.chance(0.01 if noise or by_example else 0.2)
    by_speed = {"name": "by_speed", "within": 10.0}
    others = ({"name": "poisson"}, {"name": "weighted"}, {"name": "power_of_choice", "d": SITES}, by_speed)
    recipe = {
        "seed": draw.randrange(100),
        "workers": draw.one(SITES, SITES + 1),
        "task": task,
        "program": without_none(program),
        "optimizer": {"name": "sgd", "lr": 0.05},
        "algorithm": algorithm and {"name": algorithm},
        "selection": draw.one(None, {"name": "uniform"}, rare=others[:1] if noise else others[1:]),
        "codec": draw.one(None, rare=([{"name": "top_k", "ratio": 0.5}], [{"name": "fp16"}])),
        "early_stopping": _early_stopping(task, rounds) if stops_early else None,
        "privacy": privacy or None,
    }
    return Offer(without_none(recipe), _script(draw, folder, rounds, bool(_limit(rules))), draw.chance(0.06))


def _early_stopping(task, rounds):
    return {"metric": _measure(task), "patience": 2, "validation": {1: 0, 2: 0.1, 3: 0.4}[rounds]}


def _measure(task):
    """Return what clients measure."""
    predicts_numbers = task.get("target") == "weight" and "features" not in task
    by_loss = task["name"] in ("language_model", "movielens", "movielens_user", "k_means") or predicts_numbers
    return "loss" if by_loss else "accuracy"


def _script(draw, folder, rounds, limited):
    """Return a server that mostly follows the recipe, and may ask for more rounds, the same again, or few steps."""
    numbers = list(range(rounds))
    if draw.chance(0.5 if limited else 0.1):
        numbers += draw.one(list(range(rounds, rounds + 4)), [rounds - 1] * 4, [0, 0])
    requests = [
        ("train", each, without_none({"steps": draw.one(None, rare=(1.0,)), "attempt": draw.one(None, rare=(1.0,))}))
        for each in numbers
    ]
    requests += [("evaluate", rounds, {})] * draw.chance(0.5)
    requests += [("alone", rounds, {"times": 1.0, "rounds": float(rounds)})] * draw.chance(0.15)
    settled = ({"site": "none.toml"}, {"file": f"private/set1{folder.suffix}"}, {"test": 0.9})
    return Script(
        requests=tuple(requests),
        counts=draw.one(1, 2, rare=(5,)),
        compares=draw.chance(0.15),
        counted=draw.one(None, rare=task_settings.OTHER_FEATURES),
        settled=draw.one({}, rare=settled),
    )
