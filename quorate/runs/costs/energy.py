"""The energy of a run, its price and its CO2, from the times and bytes of the trace and the machines of [cluster].

A machine takes P_idle T + (P_busy - P_idle) B joules, if it takes part for T seconds and computes for B of them. The
network takes joules for each byte that is sent. Both are multiplied by the data centre's power usage effectiveness.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict

from quorate.core import energy_settings, units
from quorate.core.cluster import Cluster, values_by_machine
from quorate.core.energy_settings import Price

_JOULES_PER_KWH, _GB = 3.6e6, 1e9


class Energy(TypedDict):
    """The entry `energy` of a run's result.

    Args:
        joules: total energy of the machines and the network.
        machine_joules: energy of the machines.
        network_joules: energy of the network; always modelled.
        money: cost of electricity, rent and traffic; None if no machine has a `price`.
        currency: the currency of `money`, as named in [cluster]; None if not given.
        grams: emissions in grams of CO2 equivalents.
        source: origin of `machine_joules`: "measured" by the processors, or "modelled" from the power in [cluster].
    """

    joules: float
    machine_joules: float
    network_joules: float
    money: float | None
    currency: str | None
    grams: float
    source: Literal["measured", "modelled"]


def energy(cluster: Cluster, trace: Mapping[str, Any]) -> Energy:
    """Compute the energy use, cost and CO2 emissions of a run.

    Args:
        trace: the summary of the whole run. Each worker's `computing_seconds`, `sent_bytes` and `away_seconds` are
            used, and its host's `measured_joules` if all workers report them.
    """
    workers: Sequence[Mapping[str, Any]] = trace["workers"]
    measured = _measured_joules_per_worker(workers)
    described = {key: values_by_machine(cluster, len(workers), key) for key in energy_settings.KEYS}
    machines = network = money = grams = 0.0
    for rank, worker in enumerate(workers):
        watts, per_gb, price, intensity, pue = (described[key][rank] for key in energy_settings.KEYS)
        watts, price = watts or energy_settings.POWER, price or Price()
        pue = energy_settings.PUE if pue is None else pue
        per_gb = energy_settings.JOULES_PER_GB if per_gb is None else per_gb
        intensity = energy_settings.GRAMS_PER_KWH if intensity is None else intensity
        seconds, sent = max(0.0, trace["seconds"] - worker["away_seconds"]), worker["sent_bytes"] / _GB
        modelled = watts.idle * seconds + (watts.busy - watts.idle) * worker["computing_seconds"]
        own, of_network = pue * (modelled if measured is None else measured[rank]), pue * per_gb * sent
        kwh = (own + of_network) / _JOULES_PER_KWH
        machines, network, grams = machines + own, network + of_network, grams + kwh * intensity
        money += kwh * price.kwh + seconds / 3600 * price.hour + sent * price.gb
    return {
        "joules": machines + network,
        "machine_joules": machines,
        "network_joules": network,
        "money": money if any(described["price"]) else None,
        "currency": cluster.currency,
        "grams": grams,
        "source": "modelled" if measured is None else "measured",
    }


def is_known(trace: Mapping[str, Any]) -> bool:
    """Return whether a trace records any computation; a real federation's server does not see its clients' work."""
    return any(worker["computing_seconds"] or worker["samples"] for worker in trace["workers"])


def format_energy(used: Energy) -> str:
    """Return the energy with its CO2, and its price if one is known, e.g. "347 J, 45.8 mg CO2, modelled"."""
    money = "" if used["money"] is None else f", price {units.money(used['money'], used['currency'])}"
    return f"{units.joules(used['joules'])}, {units.grams(used['grams'])} CO2{money}, {used['source']}"


def _measured_joules_per_worker(workers: Sequence[Mapping[str, Any]]) -> list[float] | None:
    """Return each worker's share of its host's measured joules; None if some host has not measured them.

    All workers of a host read the same counters.
    """
    hosts, joules = Counter(worker.get("host") for worker in workers), dict[Any, float]()
    for worker in workers:
        host, read = worker.get("host"), worker.get("measured_joules")
        if read is None or host is None:
            return None
        joules[host] = max(joules.get(host, 0.0), read)
    return [joules[worker["host"]] / hosts[worker["host"]] for worker in workers]
