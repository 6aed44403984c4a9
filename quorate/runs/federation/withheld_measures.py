"""Makes a federation's test metrics, its comparison by client and its study agree on what is withheld."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core.files import write_json
from quorate.federated.client import Client
from quorate.federated.evaluation import ClientTestData
from quorate.federated.statistics.records import build_site
from quorate.federated.validation.comparison import FILE, ClientMeasurements, Values, summary
from quorate.statistics import Disclosure, run_locally
from quorate.statistics.results import Performance, Validation, read_study
from quorate.statistics.withheld import withholds_classes
from quorate.tasks.people.grouping import coarsen_accuracy

_SERVER_ROWS = (
    "small pooled counts are shown, since these rows are the server's own test data; `test = 0` in [task] and"
    " `held_out = 0.2` in [program] keep test rows at the clients"
)
_SUBTRACTED = "measures are withheld from which, with the server's test metrics, a site's small count would follow"
_COARSE = "accuracies that the evaluation withholds are within {:.2f} here, or left out (`min_cell` in [study])"
_SEEN = "local training is not compared, and these values are optimistic: test rows repeat training rows"


def align_with_test_metrics(validation: Validation, clients: Client, parameters: Tensor) -> Validation:
    """If the evaluated rows are the server's own test data, protect the sites' counts instead of the pooled ones.

    The server holds these rows, and reports their exact metrics in every round. All that is added to the validation is
    computed from the server's rows.
    """
    pooled = validation.pooled
    test = clients.training.task.test
    if not pooled.note or clients.training.task.train.absent or not len(test) or pooled.rows not in (None, len(test)):
        return validation
    exact = _evaluate_server_rows(clients, parameters)
    missing = exact.measures.keys() - pooled.measures.keys()
    if not missing or not _has_same_rows(pooled, exact, clients):
        return validation
    by_site = {}
    for site, shown in validation.by_site.items():
        by_site[site] = shown
        if missing & shown.measures.keys():
            by_site[site] = Performance(
                rows=shown.rows,
                events=None if pooled.events is None else shown.events,
                measures={name: each for name, each in shown.measures.items() if name not in missing},
                note=_SUBTRACTED,
            )
    measures = {**exact.measures, **pooled.measures}
    pooled = pooled.model_copy(
        update={"rows": exact.rows, "events": exact.events, "measures": measures, "note": _SERVER_ROWS}
    )
    return validation.model_copy(update={"pooled": pooled, "by_site": by_site})


def _evaluate_server_rows(clients: Client, parameters: Tensor) -> Performance:
    """Return the exact metrics of the model with these parameters (d,) on the task's test data."""
    from quorate.federated.held_out import evaluate_model  # imports SciPy, which takes time

    training = clients.training
    schema = clients.schema
    assert schema is not None
    shard = training.shards[0]
    tested = ClientTestData("keys", torch.arange(len(training.task.test)))
    site = build_site(training, schema, 0, shard, shard[:0], tested, lambda each: each, Disclosure(1, 1))
    return run_locally(evaluate_model(schema, parameters), clients.statistics.statistics, [site]).pooled


def _has_same_rows(pooled: Performance, exact: Performance, clients: Client) -> bool:
    """Return whether the sites have evaluated the server's rows, by the server's model as far as that can be told."""
    if "brier" in pooled.measures:
        return math.isclose(pooled.measures["brier"].value, exact.measures["brier"].value, rel_tol=1e-4)
    kinds = _list_test_data(clients)
    return bool(kinds) and "held out" not in kinds


def _list_test_data(clients: Client) -> list[str]:
    """Return the kind of each simulated client's test data; empty at a real server."""
    shards = clients.training.shards
    if len(shards) == 1:
        return []
    return [clients.evaluator.find_test_data(client, shard).how for client, shard in enumerate(shards)]


def align_comparison(compared: dict[str, Any], clients: Client, where: Path) -> dict[str, Any]:
    """Remove what the run's study withholds from `clients.json`, and return the comparison's new summary."""
    from quorate.statistics.evaluation.findings import _UNAPPROVED  # imports SciPy, which takes time

    study = read_study(where)
    if study is None or clients.keeps_results:
        return compared
    content = json.loads((where / FILE).read_text(encoding="utf-8"))
    if withholds_classes(study):
        content["labels"] = None
    withheld = {
        site: shown.rows
        for validation in study.validations
        if validation._is_of_test_rows
        for site, shown in validation.by_site.items()
        if shown.note != _UNAPPROVED  # such a site decides itself what it sends for the comparison
        if shown.rows is None or (shown.rows and compared["rises"] and "accuracy" not in shown.measures)
    }
    for client, kind in enumerate(_list_test_data(clients)):
        if kind in ("labels", "all"):  # its value is about the common test data
            withheld.pop(client, None)
    is_seen = any(each.design == "overlapping" for each in study.validations)
    if withheld or is_seen:
        found = ClientMeasurements(notes=list(compared["notes"]))
        if is_seen:
            found.notes.append(_SEEN)
            content["alone"] = [None] * len(content["alone"])
        if withheld:
            found.notes.append(_COARSE.format(_bound_errors(withheld, clients.study.min_cell)))
        found.times = (compared["alone"] or {}).get("times", 0)
        found.samples = (compared["pooled"] or {}).get("samples", 0)
        for name, values in (("federated", found.federated), ("alone", found.alone), ("pooled", found.pooled)):
            exact = {client: each for client, each in enumerate(content[name]) if each is not None}
            values.update(_coarsen_values(exact, withheld, clients.study.min_cell))
            content[name] = [values.get(client) for client in range(len(content[name]))]
        compared = summary(found, compared["measure"], compared["rises"], compared["tested_on"])
    write_json(where / FILE, content)
    return compared


def _bound_errors(withheld: Mapping[int, int | None], min_cell: int) -> float:
    """Return the largest error of `_coarsen_values`, where one client takes up the errors of all others."""
    rows = [count for count in withheld.values() if count]
    bound = max(len(rows) - 1, 1) * min_cell / 2 / min(rows, default=math.inf)
    return min(math.ceil(100 * bound) / 100, 1.0)


def _coarsen_values(exact: Values, withheld: Mapping[int, int | None], min_cell: int) -> Values:
    """Return the clients' metrics with approximate accuracies in place of the withheld ones.

    Args:
        withheld: The number of rows of each client whose metric is withheld; None if they are too few for any metric.
    """
    rows = {client: count for client, count in withheld.items() if count and client in exact}
    found = {client: value for client, value in exact.items() if client not in withheld}
    found |= {client: coarsen_accuracy(exact[client], count, min_cell) for client, count in rows.items()}
    rarer = {client: round(count * min(exact[client], 1 - exact[client])) for client, count in rows.items()}
    covering = [client for client in rows if rarer[client] >= min_cell]
    if covering:
        # The total is known from the pooled accuracy. A range for this client would narrow those of the others.
        cover = covering[0]
        surplus = sum(count * (found[client] - exact[client]) for client, count in rows.items())
        found[cover] = min(max(found[cover] - surplus / rows[cover], 0.0), 1.0)
    return found
