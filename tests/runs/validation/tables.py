"""Small tables of several sites, and recipes for them."""

from __future__ import annotations

import numpy as np

from quorate.runs.recipe.recipe import resolve

FEATURES = [{"name": name, "kind": "number", "center": 0.0, "scale": 1.0} for name in "ab"]
TARGETS = {
    "sick": {"name": "sick", "kind": "category", "categories": ["no", "yes"]},
    "dose": {"name": "dose", "kind": "number", "center": 40.0, "scale": 10.0},
}
SIZES = (90, 60, 45, 30)


def write_sites(folder, sizes=SIZES, healthy=()):
    """Write a table for each site, whose outcomes depend on `a` and `b`, and on the site.

    Args:
        healthy: The sites at which nobody is sick.
    """
    generator = np.random.default_rng(0)
    for site, size in enumerate(sizes):
        x = generator.normal(0.3 * site, 1, (size, 2)).round(3)
        risk = x @ [1.0, -0.7] + generator.logistic(size=size)
        is_sick = (risk > 0) & (site not in healthy)
        lines = [
            f"{a},{b},{'yes' if sick else 'no'},{40 + 5 * value:.2f}"
            for (a, b), sick, value in zip(x, is_sick, risk, strict=True)
        ]
        (folder / f"site{site}.csv").write_text("\n".join(["a,b,sick,dose", *lines]))


def make_recipe(folder, target="sick", workers=4, **changes):
    """Return a federation of the sites whose rounds are steps of gradient descent; tables are merged into it."""
    task = {"name": "table", "file": "site*.csv", "target": target, "model": "linear", "test": 0.0, "l2": 0.0}
    whole = {
        "task": task | {"features": [*FEATURES, TARGETS[target]]},
        "partition": {"name": "natural"},
        "program": {"name": "federated", "rounds": 3, "batch": "full"},
        "optimizer": {"name": "sgd", "lr": 0.5},
        "record": {"metrics": 1},
        "self_check": {"enabled": False},
        "comparison": {"clients": 0},
    }
    if "steps" in changes.get("program", {}):
        del whole["comparison"], whole["program"]["rounds"]
    merged = {name: whole[name] | table if name in whole else table for name, table in changes.items()}
    return resolve({"workers": workers, **whole, **merged}, "study", folder)
