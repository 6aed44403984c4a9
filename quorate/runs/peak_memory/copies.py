"""How many copies of the trained parameters a run holds, counted in a simulation with a small stand-in model.

The recipe's own program, optimizer, codec and aggregator run, so that the count also holds for a user's components.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from copy import copy
from dataclasses import fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.cluster import Cluster
from quorate.core.memory import is_large, stand_in_for_larger
from quorate.core.prng import Rand
from quorate.core.settings import EarlyStoppingSettings, PrivacySettings, TrainingSettings
from quorate.core.trees import Tree, leaves
from quorate.engines.aliasing_switch import ignore_aliasing_switch
from quorate.engines.simulator.batching import Batching
from quorate.runs.engines.simulator import simulate_recipe
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import IntervalRecorder
from quorate.runs.step_forecast import find_periods
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.allocations import Allocations
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.federated.client import Client, ClientTask

_LAYERS, _NARROW, _WIDE = 16, 31, 257
"""The stand-in's square matrices. With the wide ones, it is just larger than a piece of a vector."""
_PIECE = 1 << 20  # entries
_STEPS = 3  # the first one creates the states, and the next ones also hold what the last has left
_STATES = {"optimizer": "optimizer", "outer": "optimizer", "exchange": "codec"}  # by their keys in a commit
_MOST_WORKERS = 32  # that are simulated, if the recipe refuses fewer


class Copies(NamedTuple):
    """Memory in multiples of the trained parameters.

    Args:
        in_pass: The memory held when a backward pass ends, including its gradient.
        peak: The most memory held at any time.
        optimizer: The part that is optimizer state.
        codec: The part that is codec state, such as residuals.
        kept: The state that one federated client keeps between its rounds.
    """

    in_pass: float
    peak: float
    optimizer: float = 0.0
    codec: float = 0.0
    kept: float = 0.0


class CopyCounts(NamedTuple):
    """The parameter copies counted in two simulations, which are extrapolated linearly in the number of workers.

    Args:
        sizes: The numbers of workers.
        side: The number of rows of the stand-in's matrices.
        parameters: The number of trained parameters of the real model.
    """

    sizes: tuple[int, int]
    copies: tuple[Copies, Copies]
    side: int
    parameters: int

    def extrapolate_to(self, workers: float) -> Copies:
        """Extrapolate the copies to a simulation with `workers` workers, or a round with that many clients."""
        share = (workers - self.sizes[0]) / (self.sizes[1] - self.sizes[0])
        return Copies(*(first + share * max(0.0, second - first) for first, second in zip(*self.copies, strict=True)))


def count_copies(recipe: Recipe, size: int, parameters: int, training: TrainingSettings) -> CopyCounts | None:
    """Count the parameter copies in two simulations with few workers; None if the recipe fails with the stand-in.

    Args:
        size: The number of workers of the run.
        parameters: The number of trained parameters of the real model.
        training: The task's settings for gradients.
    """
    candidates = [(1, 2)] * (size == 1) + [(2, 3), (4, 8), (size, 2 * size), (size, size + 1)]
    for sizes in dict.fromkeys(each for each in candidates if each[0] <= _MOST_WORKERS):
        side = _WIDE if parameters > _PIECE and sizes[1] <= 8 else _NARROW
        with suppress(Exception):  # any component may refuse the stand-in, or so few workers
            first, second = (_simulate_copies(recipe, each, side, parameters, training) for each in sizes)
            return CopyCounts(sizes, (first, second), side, parameters)
    return None


def count_roles(recipe: Recipe, counts: CopyCounts, cohort: int, training: TrainingSettings) -> tuple[Copies, Copies]:
    """Count the parameter copies in a federation's real server, and in one real client.

    Args:
        counts: The counts of the federation's simulation, whose sizes are reused.
        cohort: The number of clients in a round.
    """
    one, servers = 4 * _LAYERS * counts.side**2, list[Copies]()
    for size in counts.sizes:
        small, real = _shrink_recipe(recipe, size), _RealRoles()
        with _imitate_real_model(counts.side, counts.parameters), real.server:
            stand_in = _prepare_stand_in(small, counts.side, training, real.note_pass)
            _simulate_rounds(small, size, stand_in, real)
            servers.append(Copies(real.between / one, real.server.peak / one))
    server = counts._replace(copies=(servers[0], servers[1])).extrapolate_to(cohort)
    if recipe.exchange.needs_individual_updates:  # it maps the files of all replies
        server = server._replace(peak=server.peak + cohort)
    client = Copies(*(each / one for each in real.client))
    if is_large(4 * counts.parameters):  # the initial parameters are in a file, except at the start and the end
        server, client = (
            each._replace(in_pass=each.in_pass - 1, peak=max(2, each.peak - 1)) for each in (server, client)
        )
    return server, client


class _StandIn(nn.Module):
    """A small stand-in model whose activations take negligible memory.

    Args:
        on_pass: A callback that is called when a backward pass ends.
    """

    def __init__(self, side: int, on_pass: Callable[[], None]) -> None:
        """Build square linear layers of width `side`; `on_pass` is called in each backward pass."""
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(side, side, bias=False) for _ in range(_LAYERS))
        self._on_pass = on_pass

    def forward(self, x: Tensor) -> Tensor:
        """Sum the outputs of all layers for `x`, and register `on_pass` as a backward hook."""
        if torch.is_grad_enabled():
            x = x.detach().requires_grad_()
            x.register_hook(lambda _: self._on_pass())
        return sum((layer(x) for layer in self.layers), torch.zeros(()))


def _counted_bytes(tensor: Tensor, size: int) -> int:
    """Return an allocation's size, or 0 for a multiple of 4096.

    Such a multiple indicates a fixed-size buffer that doesn't grow with the model.
    """
    return size if size % 4096 else 0


@contextmanager
def _imitate_real_model(side: int, parameters: int) -> Iterator[None]:
    """Make the stand-in take the size-dependent code paths of the real model, and suppress warnings."""
    with warnings.catch_warnings(), stand_in_for_larger(parameters / (_LAYERS * side**2)):
        warnings.simplefilter("ignore")
        yield


def _prepare_stand_in(recipe: Recipe, side: int, settings: TrainingSettings, on_pass: Callable[[], None]) -> Training:
    """Prepare a task with the stand-in model and random data."""
    x = torch.randn(2 * recipe.workers, side, generator=torch.Generator().manual_seed(0))
    data, settings = Data(x, torch.zeros_like(x)), TrainingSettings(accumulate=min(2, settings.accumulate))
    task = Task(partial(_StandIn, side, on_pass), nn.functional.mse_loss, data, data, training=settings)
    training = Training(task, iid, recipe.plan(recipe.workers).trainers, Rand(0))
    training.gradient.adopt(training.initial())
    return training


def _simulate_copies(recipe: Recipe, size: int, side: int, parameters: int, settings: TrainingSettings) -> Copies:
    """Simulate a few steps of the recipe with the stand-in model, and return the parameter copies that it held."""
    recipe, one = _shrink_recipe(recipe, size), 4 * _LAYERS * side**2
    allocations, held = Allocations(_counted_bytes), list[float]()
    with _imitate_real_model(side, parameters), ignore_aliasing_switch(), allocations:
        training = _prepare_stand_in(recipe, side, settings, lambda: held.append(allocations.held))
        states = (_simulate_rounds if recipe.plan(size).federated else _simulate_steps)(recipe, size, training)
    return Copies(max(held) / one, allocations.peak / one, **{name: each / one for name, each in states.items()})


def _shrink_recipe(recipe: Recipe, size: int) -> Recipe:
    """Return the recipe cut down to a few steps and workers, without settings that need the real task or machines."""
    program = dict(recipe.tables["program"])
    small = {"steps": _STEPS, "rounds": _STEPS, "cohort": size, "buffer": size, "batch": 2, "epochs": 1}
    program |= {key: value for key, value in small.items() if program.get(key) is not None}
    program |= {"steps": _STEPS} if recipe.epochs is not None else {}
    tables = {name: table for name, table in recipe.tables.items() if name not in ("attack", "availability")}
    plain: dict[str, Any] = {"early_stopping": EarlyStoppingSettings(), "privacy": PrivacySettings(), "epochs": None}
    return replace(recipe, workers=size, tables={**tables, "program": program}, cluster=Cluster(), **plain)


class _StateSizes(IntervalRecorder):
    """A recorder that tracks the sizes of the optimizer and codec states that ranks commit, by tensor address."""

    def __init__(self, recipe: Recipe) -> None:
        super().__init__(recipe.record)
        self._by_rank = dict[int, dict[tuple[str, int], int]]()

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Record the bytes of each optimizer and codec state tensor of a rank, by tensor address."""
        self._by_rank[rank] = {
            (_STATES[key], each.data_ptr()): each.nbytes
            for tree in (shared, own)
            for key in tree.keys() & _STATES
            for _, each in leaves({key: tree[key]})
        }

    def add_up(self) -> dict[str, float]:
        """Return the bytes of each kind of state; tensors that ranks share count once."""
        every = {key: size for each in self._by_rank.values() for key, size in each.items()}
        return {kind: sum(size for key, size in every.items() if key[0] == kind) for kind in _STATES.values()}


def _simulate_steps(recipe: Recipe, size: int, training: Training) -> dict[str, float]:
    """Simulate a few steps, each with a synchronisation, and return the bytes of optimizer and codec state."""
    settings: Mapping[str, Any] = dict.fromkeys(find_periods(recipe), lambda step: True)
    recorder = _StateSizes(recipe)
    batching = Batching(exact=True)
    if recipe.plan(size).updates_in_place:  # a run keeps the initial parameters in a file then
        batching.owners = size
    simulate_recipe(recipe, size, training, settings=settings, recorder=recorder, batching=batching)
    return recorder.add_up()


def _simulate_rounds(recipe: Recipe, size: int, training: Training, real: _RealRoles | None = None) -> dict[str, float]:
    """Simulate a federation, and return the bytes of state that a client keeps between rounds."""
    from quorate.engines.local_training.trainer import CohortTrainer
    from quorate.federated.client import make_client
    from quorate.runs.federation.simulation import build_federation_simulator, build_simulated_exchange
    from quorate.runs.open_run import build_program

    exchange = build_simulated_exchange(recipe, size, training)
    with closing(CohortTrainer(training.gradient, True, 1)) as trainer:
        clients = make_client(recipe.program, training, exchange, size)
        clients = clients if real is None else real.watch(clients)
        simulator = build_federation_simulator(recipe, clients, recorder=IntervalRecorder(recipe.record), train=trainer)
        simulator.run(build_program(recipe, size, training, exchange))
    return {"kept": max(_state_bytes(simulator.memory(client)) for client in range(size))}


def _state_bytes(state: Tree) -> int:
    return sum(each.nbytes for _, each in leaves(state))


class _RealRoles:
    """Separates the memory that a real server and a real client would use, within one simulation of both.

    Attributes:
        server: The tracker of the allocations made while no client works.
        client: The clients' largest values so far, in bytes.
        between: The most bytes that the server has held while a client worked.
    """

    def __init__(self) -> None:
        """Set up separate memory counters for the server and a client of one simulation."""
        self.server = Allocations(lambda tensor, size: 0 if self._own is not None else _counted_bytes(tensor, size))
        self.client = Copies(0.0, 0.0)
        self._own: Allocations | None = None
        self._given = 0
        self.between = 0.0

    def note_pass(self) -> None:
        """Record the memory that the current client holds when a backward pass ends."""
        if self._own is not None:
            self.client = self.client._replace(in_pass=max(self.client.in_pass, self._given + self._own.held))

    def watch(self, clients: Client) -> Client:
        """Return instrumented clients that run one at a time like real ones.

        Their replies are read as if from files.
        """
        from quorate.federated import InMemoryReply

        class InFile(InMemoryReply):
            def read_piece(self, name: str, start: int, out: Tensor) -> Tensor:
                """Copy a slice of an in-memory message into `out`, as reading from a file would."""
                return out.copy_(self.message(name)[0][start : start + len(out)])

        def run(task: ClientTask) -> tuple[Tree, InMemoryReply]:
            """Run one client's task while tracking its allocations, and return its state and reply."""
            self._own, kept = Allocations(_counted_bytes), _state_bytes(task.memory)
            self._given = clients.training.initial().nbytes + task.request.bytes + kept
            self.between = max(self.between, self.server.held)
            with self._own:
                memory, reply = clients(task)
            found = Copies(0.0, self._given + self._own.peak, kept=kept)
            self._own, self.client = None, Copies(*map(max, self.client, found))
            return memory, InFile(**{each.name: getattr(reply, each.name) for each in fields(reply)})

        watched = copy(clients)
        object.__setattr__(watched, "run_batch", lambda tasks, train: [run(task) for task in tasks])
        return watched
