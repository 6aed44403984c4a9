"""Replacements for work that takes time, but decides nothing about what a server receives."""

import os

import torch

from quorate.privacy.secure_aggregation import Phase
from quorate.privacy.secure_aggregation._pairwise_graph import ABSENT, SURVIVED
from quorate.privacy.secure_aggregation.pairwise import Pairwise
from quorate.runs.federation import client, common_task
from quorate.sites.site import work


def skip_slow_work(patch):
    """Skip pauses, flushes to disk, the self-check, and the reports and models that stay at a site."""
    patch.setattr(os, "fsync", _do_nothing)
    patch.setattr(common_task, "_PAUSE", 0)
    patch.setattr(common_task, "_REFUSING", 0)
    patch.setattr(work, "write_report", _do_nothing)
    patch.setattr(work, "log_to_stderr", _do_nothing)
    patch.setattr(client, "check_client", _do_nothing)
    patch.setattr(client, "save_model", _do_nothing)
    patch.setattr(client, "warn_of_shortage", lambda *arguments: ())


def skip_masks(patch):
    """Replace the masks by zeros. `CompleteSums` still checks and stores the sites of each sum."""
    patch.setattr(Pairwise, "prepare", _prepare)
    patch.setattr(Pairwise, "protect", lambda self, words, announcement, own: words)
    patch.setattr(Pairwise, "reply", lambda self, kind, request, words, own: {"signature": ()})
    patch.setattr(Pairwise, "recover", _recover_from_survivors)


def _do_nothing(*arguments):
    pass


def _prepare(self, round, clients, size):
    yield from ()
    return sorted(clients), {}


def _recover_from_survivors(self, uploads, words, size):
    sites = [each.client for each in uploads]
    stages = torch.full((size,), ABSENT, dtype=torch.uint8)
    stages[sites] = SURVIVED
    yield Phase("survivors", dict.fromkeys(sites, {"stages": (stages,)}))
    return (yield from _recover(self, uploads, words, size))


def _recover(self, uploads, words, size):
    yield from ()
    return tuple(sum(each.weight * each.message()[part] for each in uploads) for part in range(len(words)))
