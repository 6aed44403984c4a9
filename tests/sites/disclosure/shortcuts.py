"""Replacements for work that takes time, but decides nothing about what a server receives."""

import functools
import os
from dataclasses import replace

import torch

from quorate.core import limits, registry
from quorate.privacy.secure_aggregation import Phase
from quorate.privacy.secure_aggregation.common.pairwise_graph import ABSENT, SURVIVED
from quorate.privacy.secure_aggregation.common.vaults import ClientSecrets
from quorate.privacy.secure_aggregation.pairwise import Pairwise
from quorate.runs.federation import agreement, client, common_task
from quorate.sites.site import work
from quorate.tasks.columns import ByName, files, kinds
from quorate.tasks.data_gate import identities
from quorate.tasks.readers.old_reading import is_old_reading

_list_settings = functools.cache(registry.settings)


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
    patch.setattr(agreement, "_read_task_code", lambda folder: [])
    patch.setattr(registry, "settings", _list_settings)
    patch.setattr(limits, "machine_memory", functools.cache(limits.machine_memory))


def cache_parsing(patch, cache):
    """Parse equal cells only once. Each reading still opens the file through the data gate."""

    def memoize(owner, name, make_key):
        function = getattr(owner, name)

        def call(*arguments):
            key = (name, is_old_reading(), make_key(*arguments))
            if key not in cache:
                cache[key] = function(*arguments)
            return cache[key]

        patch.setattr(owner, name, call)

    clean_table = files._drop_non_data_rows

    def clean_once(table, is_code):
        key = (is_old_reading(), *((name, is_code(name), _freeze(each)) for name, each in table.columns.items()))
        if key in cache:
            return replace(table, columns=ByName(cache[key]))
        rows = len(table)
        cleaned = clean_table(table, is_code)
        if len(cleaned) == rows:  # so the origins stay as the gate has given them
            cache[key] = dict(cleaned.columns)
        return cleaned

    name_rows = identities._name_rows

    def name_rows_once(columns, seen):
        key = ("names", tuple(seen.items()), *map(_freeze, columns))
        if key not in cache:
            counts = seen.copy()
            cache[key] = (list(name_rows(columns, counts)), counts)
        names, counts = cache[key]
        seen |= counts
        return names

    patch.setattr(identities, "_name_rows", name_rows_once)
    memoize(files, "read_delimited", lambda path, *others: (path, path.read_bytes(), repr(others)))
    patch.setattr(files, "_drop_non_data_rows", clean_once)
    memoize(kinds, "_decimal_mark", lambda table: (table.point, *map(_freeze, table.columns.values())))
    memoize(kinds._Reader, "read", lambda own, cells: (own.name, repr(own.settings), own.usual, _freeze(cells)))


def _freeze(cells):
    parts = (cells.text, cells.numbers, cells.dates, cells.markers)
    return tuple(None if each is None else tuple(each.to_list()) for each in parts)


def skip_masks(patch):
    """Replace the masks by zeros, and keep vaults in memory. `CompleteSums` still checks the sites of each sum."""
    patch.setattr(ClientSecrets, "use_run_vault", _do_nothing)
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
    yield Phase("survivors", {site: {"stages": (stages,)} for site in sites})
    return (yield from _recover(self, uploads, words, size))


def _recover(self, uploads, words, size):
    yield from ()
    return tuple(sum(each.weight * each.message()[part] for each in uploads) for part in range(len(words)))
