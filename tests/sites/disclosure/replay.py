"""Computes a study's answers again, for the same queries and other secrets, in a fraction of the time of a run.

A replay changes the records of the study's rows. What a site derives from its file in other ways stays as it was:
decisions, the agreement on columns, the checks of the data, counts of exclusions and gradients. Only a run shows those.
"""

from dataclasses import replace

import numpy as np
import torch

from quorate.core.errors import QuorateError
from quorate.federated.statistics.site import SiteStatistics
from tests.sites.disclosure.outputs import label_queries, read_answer
from tests.sites.disclosure.population import change_secrets, lay_out
from tests.sites.disclosure.rows import build_records, find_selected, to_columns

_FIELDS = ("values", "target", "time", "entry")


def record_inputs(patch):
    """Return a dictionary that gets the (statistic, site, arguments, answer) of each query, by name and site."""
    inputs = {}
    answer = SiteStatistics.answer

    def answer_and_record(self, request, site, own, on_contribution):
        def record(statistic, contribution):
            entry = (statistic, site, self.read_arguments(request), contribution)
            inputs.setdefault((statistic.name, site.number), []).append(entry)
            on_contribution(statistic, contribution)

        return answer(self, request, site, own, record)

    patch.setattr(SiteStatistics, "answer", answer_and_record)
    return inputs


class Replay:
    """The queries of one study.

    Args:
        tables: The rows of each site.
        inputs: The result of `record_inputs`.
    """

    def __init__(self, person, tables, seen, inputs):
        self._person = person
        self._tables = tables
        self._task = seen.task
        self._inputs = inputs
        scopes = [each.statistic.scope for each in seen.transcript.queries if hasattr(each.statistic, "scope")]
        self._schema = scopes[0].schema if scopes else None
        self._queries = label_queries(seen.transcript) if scopes else {}
        self._places = {}
        self._outputs = {}

    def observe(self, changes, names=None):
        """Return the outputs with other secrets, by patient; with `names`, at least these."""
        known = self._outputs.setdefault(frozenset(changes.items()), {})
        labels = self._queries if names is None else {name.partition(":")[0] + ":" for name in names}
        numbers = [number for number, rows in enumerate(self._tables) if any(row["patient"] in changes for row in rows)]
        parts = {}
        found = {}
        for label in labels:
            if label not in known and label in self._queries:
                known[label] = self._answer(label, numbers, changes, parts)
            found |= known.get(label, {})
        return found

    def _answer(self, label, numbers, changes, parts):
        query = self._queries[label]
        total = dict(query.total)
        by_site = dict(query.by_site)
        for number in numbers:
            for statistic, site, arguments, before in self._find_inputs(query, number):
                if number not in parts:
                    parts[number] = self._change_records(site, changes)
                try:
                    after = statistic.compute(replace(site, **parts[number]), arguments)
                except QuorateError:
                    return {f"{label} error": np.ones(1)}
                total = {name: each + (after.summed[name] - before.summed[name]) for name, each in total.items()}
                by_site[number] = dict(after.own)
        return read_answer(label, query._replace(total=total, by_site=by_site))

    def _find_inputs(self, query, number):
        """Yield the inputs of a site's answer to a query, if it has taken part."""
        for entry in self._inputs.get((query.statistic.name, number), ()):
            if all(np.array_equal(each, entry[2][name], equal_nan=True) for name, each in query.arguments.items()):
                yield entry
                return

    def _change_records(self, site, changes):
        """Return a site's `train` and `test` with other secrets, without the rows that then fail a condition."""
        new, is_selected = self._encode(change_secrets(self._tables[site.number], self._person, changes))
        found = {}
        for part in ("train", "test"):
            records = getattr(site, part)
            if (site.number, part) not in self._places:
                self._places[site.number, part] = self._locate(site.number, records)
            places, old = self._places[site.number, part]
            arrays = {}
            for name in _FIELDS:
                is_same = np.isclose(getattr(new, name), getattr(old, name), equal_nan=True)[places]
                arrays[name] = np.where(is_same, getattr(records, name), getattr(new, name)[places])
            found[part] = replace(records, **arrays).select(is_selected[places])
        return found

    def _encode(self, table):
        columns = to_columns(lay_out(table, self._person))
        secret = self._person.secret
        for atom in getattr(self._schema._formula, "atoms", ()):
            if not atom.column and atom.expression.columns == [secret]:  # a site takes a rare log(0) as missing
                is_defined = atom.expression.compute({secret: torch.tensor(columns[secret])}).isfinite()
                columns[secret][~is_defined.numpy()] = np.nan
        return build_records(self._schema, columns), find_selected(self._task, columns)

    def _locate(self, number, records):
        """Return the row of the table (n,) of each record, and the table's records. Equal rows are taken in order."""
        table, is_selected = self._encode(self._tables[number])
        wanted, present = (np.column_stack([getattr(each, name) for name in _FIELDS]) for each in (records, table))
        costs = (~np.isclose(wanted[:, None], present, equal_nan=True)).sum(axis=2) + 10.0 * ~is_selected
        places = np.zeros(len(records), dtype=int)
        for index, cost in enumerate(costs):
            places[index] = cost.argmin()
            costs[:, places[index]] += 0.5
        return places, table
