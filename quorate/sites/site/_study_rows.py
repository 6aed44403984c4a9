"""Adds to a site's records what its data gate knows about them."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from quorate.federated.client import Client
from quorate.federated.statistics.records import find_test_rows
from quorate.statistics import Site
from quorate.statistics._support import identify_records
from quorate.tasks import Data
from quorate.tasks.records import Records


def identify_people(clients: Client, shard: Tensor, site: Site) -> Site:
    """Return a site whose records say which person each row belongs to; rows with a blank person share one id."""
    training = clients.training
    test_data = clients.evaluator.find_test_data(site.number, shard)
    tested, _ = find_test_rows(training, site.number, shard, test_data)
    train = _add_origins(site.train, training.task.train, 0)
    test = _add_origins(site.test, tested, len(training.task.train))
    return replace(site, train=train, test=test)


def _add_origins(records: Records, data: Data, first_id: int) -> Records:
    """Return records with the origins of their samples in `data`; without origins, each sample counts as a person."""
    if data.origins is None:  # with `person`, the data gate has refused such samples
        return identify_records(records, records.position + first_id)
    origins = data.origins[torch.from_numpy(records.position)]
    return identify_records(records, origins.amax(dim=1).numpy())
