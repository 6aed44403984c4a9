"""A site with a table of patients and a scripted server."""

from __future__ import annotations

import asyncio
import random

from quorate.core.errors import QuorateError
from quorate.engines.grpc.client_runtime import compute_reply
from quorate.engines.grpc.client_storage import ClientStore
from quorate.federated import Request
from quorate.runs.federation import client as client_module
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Training, now
from quorate.sites.site import work

FEATURES = """
l2 = 0.01
features = [
    {name = "age", kind = "number", center = 50.0, scale = 10.0},
    {name = "sick", kind = "category", categories = ["no", "yes"]},
]
"""
RECIPE = """
workers = 3
[task]
name = "table"
file = "ward.csv"
target = "sick"
model = "linear"
{task}
[program]
name = "federated"
rounds = {rounds}
batch = 16
quorum = 3
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
{privacy}
"""
CENTRAL = "clip_norm = 1.0\nnoise_multiplier = 4.0\nmax_epsilon = 2.0"


def write_table(folder, rows=200, per_person=1):
    chance, lines = random.Random(0), ["patient,age,town,sick"]
    for row in range(rows):
        age, town = chance.gauss(50, 10), "Tinyville" if row < 8 else "City"
        lines.append(f"P{row // per_person},{age:.1f},{town},{'yes' if age > 50 else 'no'}")
    (folder / "ward.csv").write_text("\n".join(lines) + "\n")


class Ward:
    """A site with a table, whose server is a list of requests."""

    def __init__(self, folder, bundle, monkeypatch):
        self.place = work.Place(bundle, folder / "home", folder / "data")
        self.site, self.patch, self.errors = self.place.site, monkeypatch, []
        self.site.create()
        self.place.data.mkdir()
        write_table(self.place.data)

    def offer(self, privacy="", task=FEATURES, rounds=2):
        training = Training(id=f"{len(self.site.trainings()):016x}", name="study", offered=now())
        self.site.recipe(training.id).write_text(RECIPE.format(task=task, privacy=privacy, rounds=rounds))
        self.site.save(training)
        return training.id

    def decide(self, id, **rules):
        work.decide(self.place, id, make_rules(**rules))
        return self.site.load(id)

    def take_part(self, id, requests, **rules):
        """Return the replies to (kind, round, numbers), whatever the site has decided."""
        ward, replies = self, []

        class Connection:
            def __init__(self, identity, runtime, home, settings, log):
                self.runtime, self.store = runtime, ClientStore(home / ("a" * 32))

            async def run(self, give_up):
                for kind, round, numbers in requests:
                    limits = self.runtime.limits(kind)
                    tensors = {
                        name: tuple(part.new_zeros(part.shape) for part in each) for name, each in limits.items()
                    }
                    try:
                        request = Request(round, tensors, numbers, kind)
                        replies.append(compute_reply(self.runtime, self.store, "1" * 32, request, 1 << 20))
                    except QuorateError as error:
                        ward.errors.append(self.runtime.explain(error))
                        raise
                return {}

        self.patch.setattr(client_module, "FederationClient", Connection)
        self.site.save(self.site.load(id).model_copy(update={"started": now(), "accounted": True}))
        asyncio.run(work.take_part(self.place, id, make_rules(**rules)))
        return replies


def make_rules(**rules):
    return Rules(**{"tasks": ("table",), "approve": "rules", "secure_aggregation": False} | rules)
