"""The description of a cluster, from which a simulation computes time: machine speeds, links and failures.

All links meet in one switch: a message from a to b uses a's uplink and b's downlink, and arrives after the sum of both
latencies. Machines of a site meet in a switch of their own, and share the site's link to all others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from math import exp, inf, log
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from quorate.core.energy_settings import Amount, Currency, Effectiveness, Power, Price, StoredAsBefore
from quorate.core.prng import Rand
from quorate.core.quantities import Rate as Rate
from quorate.core.quantities import Seconds as Seconds
from quorate.core.quantities import Size

Rank = Annotated[int, Field(ge=0)]


class Ranks(tuple[int, ...]):
    """A tuple of machine ranks with a constant-time membership test."""

    @cached_property
    def _members(self) -> frozenset[int]:
        """Return the ranks as a cached set, for constant-time membership tests."""
        return frozenset(self)

    def __contains__(self, rank: object) -> bool:
        return rank in self._members


class Distribution(BaseModel):
    """A probability distribution of the compute time per sample, in seconds.

    Args:
        name: "lognormal" (`median` and `sigma`), "exponential" (`median`), or "uniform" (from `low` to `high`).
        median: median of the "lognormal" and "exponential" distributions.
        sigma: standard deviation of the logarithm, for "lognormal".
        low: smallest value, for "uniform".
        high: largest value, for "uniform".
        drawn: "node": once for each worker, so that some are slower than others; "step": anew for every computation.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: Literal["lognormal", "exponential", "uniform"]
    median: Seconds = 100e-6
    sigma: float = Field(default=0.5, ge=0)
    low: Seconds = 0.0
    high: Seconds = 200e-6
    drawn: Literal["node", "step"] = "node"

    def draw(self, rand: Rand) -> float:
        """Draw a compute time per sample, in seconds."""
        import random

        source = random.Random(rand.seed)
        if self.name == "uniform":
            return source.uniform(self.low, self.high)
        if self.name == "exponential":
            return -self.median / log(2) * log(1 - source.random())
        return self.median * exp(self.sigma * source.gauss(0, 1))


class Exceptional(StoredAsBefore):
    """Overrides for machines that differ from the rest; unset fields keep the cluster's values.

    Args:
        ranks: ranks of the machines that the overrides apply to.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    ranks: Annotated[tuple[int, ...], AfterValidator(Ranks)] = Field(min_length=1)
    seconds_per_sample: Seconds | Distribution | None = None
    uplink: Rate | None = None
    downlink: Rate | None = None
    latency: Seconds | None = None
    encoding: Amount | None = None
    overhead: Seconds | None = None
    memory: Size | None = None
    watts: Power | None = None
    joules_per_gb: Amount | None = None
    price: Price | None = None
    grams_per_kwh: Amount | None = None
    pue: Effectiveness | None = None


class Site(BaseModel):
    """A group of machines with fast links between them, which share one link to the rest of the cluster.

    Args:
        ranks: ranks of the site's machines.
        uplink: total bytes per second that the site can send to other machines; if unset, only the machines' own links
            limit it.
        downlink: total bytes per second that the site can receive from other machines.
        latency: seconds that this link adds to a message, one way.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    ranks: tuple[Rank, ...] = Field(min_length=1)
    uplink: Annotated[Rate, Field(gt=0)] = inf
    downlink: Annotated[Rate, Field(gt=0)] = inf
    latency: Seconds = 0.0


class Event(BaseModel):
    """A simulated fault of some machines, or their return to the run.

    Args:
        at: start time, in seconds on the run's clock.
        kind: "pause": they compute nothing for a while; "slow": computing takes `factor` times as long; "crash": they
            fail, and messages from and to them are lost; "join": they join, or rejoin; "cut": a network partition,
            no message travels between them and the others.
        ranks: the affected machines, by their original ranks (before any failure).
        lasts: duration in seconds; required for "pause" and "slow"; a "cut" without it is permanent.
        factor: slowdown factor of computation, for "slow".
        others: ranks on the other side of a "cut"; all other ranks if not given.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    at: Seconds
    kind: Literal["pause", "slow", "crash", "join", "cut"]
    ranks: tuple[Rank, ...] = Field(min_length=1)
    lasts: Annotated[Seconds, Field(gt=0)] | None = None
    factor: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    others: tuple[Rank, ...] | None = Field(default=None, min_length=1)

    @model_validator(mode="after")
    def _validate_fields_for_kind(self) -> Event:
        """Check that `lasts`, `factor` and `others` fit the kind of fault, and that no rank is listed twice."""
        if self.kind in ("pause", "slow") and self.lasts is None:
            raise ValueError(f'a {self.kind} needs `lasts`, e.g. lasts = "2 s"')
        if self.kind in ("crash", "join") and self.lasts is not None:
            raise ValueError(f'a {self.kind} has no `lasts`; an event of the kind "join" brings a rank back')
        if self.kind == "slow" and self.factor is None:
            raise ValueError('a "slow" event needs `factor`, the slowdown of computation, e.g. factor = 3.0')
        if self.kind != "slow" and self.factor is not None:
            raise ValueError(f'a {self.kind} has no `factor`; only a "slow" event has one')
        if self.kind != "cut" and self.others is not None:
            raise ValueError(f'a {self.kind} has no `others`; only a "cut" event has them')
        named = self.ranks + (self.others or ())
        if len(set(named)) < len(named):
            twice = next(rank for rank in named if named.count(rank) > 1)
            raise ValueError(f"it names rank {twice} twice")
        return self

    @property
    def until(self) -> float:
        """The end time in seconds; inf if the event is permanent."""
        return inf if self.lasts is None else self.at + self.lasts


class Cluster(StoredAsBefore):
    """Machines, links and faults.

    Args:
        seconds_per_sample: compute time per sample: a number, a distribution, or "measured" (the real time on this
            machine times `measured_factor`; then the clock, but nothing else, differs from run to run).
        measured_factor: slowdown of the simulated machines relative to this one, if the time is "measured".
        transport: "ideal": a message takes the time of its bytes and one latency; "gloo": as measured with gloo on TCP.
        uplink: bytes per second a node can send.
        downlink: bytes per second a node can receive.
        latency: seconds from a node to the switch, so a message between two nodes takes twice as long.
        encoding: time to encode and decode updates, relative to one core of an AMD EPYC server; if unset, both take no
            time.
        overhead: CPU seconds for each message that a worker sends directly to another worker (the overhead of the LogP
            model); `transport` adds its own.
        memory: a machine's memory in bytes, which a federation's clients report to their server; None: not reported.
        node: machines that differ from the others.
        site: machines with fast links between them and slower ones to the others.
        event: faults of machines and links, in simulations.
        detection: seconds until the other workers detect that one has crashed or is cut off.
        regroup: seconds that the remaining workers need to restart, in addition to the time for copying the state.
        watts: a machine's power draw, { idle, busy }, while waiting and while computing; { idle = 0.74, busy = 3.5 }
            (one virtual core) if not given.
        joules_per_gb: network energy per gigabyte; 3600 if not given.
        price: prices { kwh, hour, gb } per kilowatt-hour, per machine-hour, and per gigabyte sent.
        currency: the currency in which amounts are printed, e.g. "EUR".
        grams_per_kwh: grams of CO2 equivalents per kilowatt-hour; 475, the world average, if not given.
        pue: power usage effectiveness of the data centre; 1 if not given.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    seconds_per_sample: Seconds | Distribution | Literal["measured"] = 100e-6
    measured_factor: float = Field(default=1.0, gt=0)
    transport: Literal["ideal", "gloo"] = "ideal"
    uplink: Rate = 125e6
    downlink: Rate = 125e6
    latency: Seconds = 50e-6
    encoding: Amount | None = None
    overhead: Seconds | None = None
    memory: Size | None = None
    node: tuple[Exceptional, ...] = ()
    site: tuple[Site, ...] | None = None
    event: tuple[Event, ...] = ()
    detection: Seconds = 1.0
    regroup: Seconds = 0.1
    watts: Power | None = None
    joules_per_gb: Amount | None = None
    price: Price | None = None
    currency: Currency | None = None
    grams_per_kwh: Amount | None = None
    pue: Effectiveness | None = None

    @model_validator(mode="after")
    def _validate_disjoint_sites(self) -> Cluster:
        """Check that no machine is listed twice in the cluster's sites."""
        placed = [rank for site in self.site or () for rank in site.ranks]
        if len(set(placed)) < len(placed):
            twice = next(rank for rank in placed if placed.count(rank) > 1)
            raise ValueError(
                f"machine {twice} appears twice in [[cluster.site]]: a machine belongs to at most one site"
            )
        return self

    def machine_value(self, rank: int, field: str) -> Any:
        """Return a field's value for one machine: the last override naming its rank, else the cluster's."""
        for exception in reversed(self.node):
            if rank in exception.ranks and getattr(exception, field) is not None:
                return getattr(exception, field)
        return getattr(self, field)

    def speed(self, rank: int, rand: Rand) -> Callable[[int, int], float]:
        """Return a function from (step, index of the computation within the step) to a node's seconds per sample."""
        given = self.machine_value(rank, "seconds_per_sample")
        if isinstance(given, Distribution):
            if given.drawn == "step":
                return lambda step, count: given.draw(rand.fold("speed", rank, step, count))
            given = given.draw(rand.fold("speed", rank))
        constant = inf if given == "measured" else float(given)
        return lambda step, count: constant


def find_missing_units(cluster: Cluster) -> list[str]:
    """Return a note for each rate or time that is so slow that its unit was probably forgotten."""
    found = []
    for machine in (cluster, *cluster.node):
        for key, example in (("uplink", "100 Mbit/s"), ("downlink", "100 Mbit/s")):
            rate = getattr(machine, key)
            if rate is not None and rate < 1000:
                found.append(f'`{key} = {rate:g}` means {rate:g} bytes per second; with a unit: {key} = "{example}"')
        for key, example, most in (("latency", "10 ms", 5), ("seconds_per_sample", "10 ms", 30)):
            value = getattr(machine, key)
            if isinstance(value, float | int) and value >= most:
                found.append(f'`{key} = {value:g}` means {value:g} seconds; with a unit: {key} = "{example}"')
    return found


def sites_among(cluster: Cluster, ranks: Sequence[int]) -> tuple[Site, ...]:
    """Return the sites restricted to the given machines, with ranks renumbered in the given order."""
    places = {rank: place for place, rank in enumerate(ranks)}
    found = [(site, tuple(places[rank] for rank in site.ranks if rank in places)) for site in cluster.site or ()]
    return tuple(site.model_copy(update={"ranks": kept}) for site, kept in found if kept)


def values_by_machine(cluster: Cluster, size: int, field: str) -> list[Any]:
    """Return a field's value for each of the first `size` machines, with their overrides applied."""
    values = [getattr(cluster, field)] * size
    for exception in cluster.node:
        value = getattr(exception, field)
        for rank in exception.ranks if value is not None else ():
            if rank < size:
                values[rank] = value
    return values
