"""Homes of sites, as trainings leave them."""

from __future__ import annotations

import json

from quorate.sites.home.site import Setup, Site, Training

RECIPE = (
    "[privacy]\nsecure_aggregation = true\nexample_clip_norm = 1.0\nexample_noise_multiplier = 1.0\nmax_epsilon = 4.0\n"
)
RULES = 'tasks = ["table"]\nepsilon_total = 10.0\nperson = "patient"\n'


def site_in(folder, rules=RULES):
    """Return a site without trainings."""
    site = Site(folder / "north-home")
    site.create()
    (folder / "rules.toml").write_text(rules)
    setup = Setup(client="north", data=str(folder), rules=str(folder / "rules.toml"))
    (site.home / "site.json").write_text(setup.model_dump_json())
    return site


def add(site, name="readmission", month=5, year=2026, recipe=RECIPE, messages=2, **facts):
    """Add a training that took part for a day, and return it."""
    begin, end = f"{year}-{month:02}-03T08:00:00+00:00", f"{year}-{month:02}-04T09:30:00+00:00"
    known = {"offered": begin, "decided": begin, "started": begin, "ended": end, "state": "ended", "task": "table"}
    known |= {"rows": 400, "epsilon": 4.0, "decided_by": "rules", "readers": {"server": "the sum of all updates"}}
    training = Training(id=f"{len(site.trainings()):016x}", name=name, **known | facts)
    site.recipe(training.id).with_suffix(".json").write_text(training.model_dump_json())  # `save` waits for the disk
    site.recipe(training.id).write_text(recipe)
    with (site.home / "sent.jsonl").open("a") as file:
        for round in range(messages):
            line = {"time": begin, "training": training.id, "round": round, "kind": "train", "bytes": 1000}
            file.write(json.dumps({**line, "sha256": f"{round:064x}"}) + "\n")
    return training


REFUSED = {"state": "refused", "why": "`purposes` does not include it", "started": "", "ended": "", "messages": 0}
