"""Shows a program machines as its workers, so that one copy crosses the link between them; see `loops/node`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.layout import Layout
from quorate.core.prng import StepContext
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.machine_node import MachineNode, Machines
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.codecs import State
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives.backend import backend
from quorate.exchange.exchange import Exchange, Weights
from quorate.loops.findings import Findings
from quorate.loops.group.coded_exchange import CodedExchange
from quorate.loops.group.gradient_exchange import GradientExchange
from quorate.loops.group.program_adapter import LoopTraining
from quorate.loops.node.machines import find_share_within
from quorate.loops.node.replicas import Replicas
from quorate.loops.step.gradients_view import GradientsView
from quorate.loops.step.shared_rates import SharedRates
from quorate.training.gradient import Batch


class MachineTraining:
    """A `LoopTraining` as a program sees it whose workers are machines."""

    def __init__(self, training: LoopTraining, machines: Machines) -> None:
        self._training = training
        self._machines = machines
        self._processes = sum(map(len, machines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._training, name)

    @property
    def weights(self) -> Weights:
        """The machines' weights in averages; None if they are equal."""
        weights = self._training.weights
        if weights is not None:
            return tuple(sum(weights[rank] for rank in ranks) for ranks in self._machines)
        if len({len(each) for each in self._machines}) == 1:
            return None
        return tuple(len(ranks) / self._processes for ranks in self._machines)

    replica_weights = weights

    def divided_weights(self, sizes: Sequence[int]) -> Weights:
        """Return `weights`, which follow from the batches that the script has divided."""
        return self.weights

    def divided_batch(self, rank: int, step: int, sizes: Sequence[int], drawn: Sequence[int]) -> Batch:
        """Give each process the share of its machine."""
        shares = {each: size for ranks, size in zip(self._machines, sizes, strict=True) for each in ranks}
        return self._training.divided_batch(rank, step, [shares[each] for each in sorted(shares)], drawn)


class MachineRates(SharedRates):
    """Learning rates whose comparison travels with the messages of machines."""

    def __init__(self, optimizer: torch.optim.Optimizer, findings: Findings, node: MachineNode) -> None:
        super().__init__(optimizer, findings)
        self._node = node

    def queue(self, device: torch.device, flag: bool) -> Tensor:
        """Return the rates of this machine's processes, padded to the largest machine, and whether any has the flag."""
        own = functional.pad(self.write(), (0, 1), value=float(flag))
        with self._node.count_calls_within():
            rows = self._node.inside._gather_numbers(own)
        missing = max(map(len, self._node.machines)) - len(rows)
        return torch.cat([functional.pad(rows[:, :-1], (0, 0, 0, missing)).flatten(), rows[:, -1].amax(0, True)])

    def compare_queued(self, gathered: Sequence[Tensor], rank: int) -> None:
        """Take the rates of all processes."""
        longest = max(map(len, self._node.machines))
        rows: dict[int, Tensor] = {}
        for ranks, rates in zip(self._node.machines, gathered, strict=True):
            rows.update(zip(ranks, rates.view(longest, -1), strict=False))
        self.compare([rows[each] for each in sorted(rows)], self._node.process.rank)


class MachineGradients(GradientExchange):
    """Averages the gradients within each machine, and exchanges the result between the machines.

    NCCL does that by itself for a plain sum, which can then begin in the backward pass.
    """

    def __init__(self, gradients: GradientsView, node: MachineNode, layout: Layout, training: LoopTraining) -> None:
        process: ProcessNode = node.process
        super().__init__(gradients, process, process)
        self._machine = node
        self._training = training
        self._plain = Exchange().laid_out(layout)
        self._inside = GradientExchange(gradients, process, node.inside)
        self._across = GradientExchange(gradients, process, node)

    def _is_left_to_nccl(self, exchange: Exchange) -> bool:
        is_plain_sum = isinstance(exchange.codec, Identity) and exchange.uses_all_reduce
        return self._process.between_gpus and is_plain_sum and exchange.collective is backend

    def _renumber(self, at: StepContext, node: Any) -> StepContext:
        return at._replace(rank=node.rank, size=node.size)

    def announce(self, exchange: Exchange, state: State, at: StepContext) -> None:
        """Prepare the exchange of the gradients that the loop computes next."""
        if self._is_left_to_nccl(exchange):
            super().announce(exchange, state, self._renumber(at, self._process))
        else:
            self._gradients.remember_statistics()

    async def run(self, exchange: Exchange, state: State, at: StepContext, weights: Weights) -> tuple[Tensor, State]:
        """Replace the gradients by their aggregate; `weights` are those of the machines."""
        if self._is_left_to_nccl(exchange):
            return await super().run(exchange, state, self._renumber(at, self._process), self._training.weights)
        await self._run_within(at)
        return await self._across.run(exchange, state, at, weights)

    async def run_coded(self, coded: CodedExchange, bits: int, at: StepContext, weights: Weights) -> None:
        """Do the same with coded gradients, which only the first process of each machine codes and decodes."""
        await self._run_within(at)
        inside = self._machine.inside
        statistics = self._gradients.old_statistics.clone()
        with self._machine.count_calls_within(1):
            if inside.rank == 0:
                coded.run(bits, weights)
            if inside.size > 1:
                self._gradients.old_statistics.copy_(statistics)
                only_first = [float(rank == 0) for rank in range(inside.size)]
                await self._inside.run(self._plain, {}, self._renumber(at, inside), only_first)

    async def _run_within(self, at: StepContext) -> None:
        inside = self._machine.inside
        if inside.size > 1:
            # Running statistics travel as their change since these, which an exchange overwrites.
            statistics = self._gradients.old_statistics.clone()
            shares = find_share_within(self._machine, self._training.weights)
            with self._machine.count_calls_within():
                await self._inside.run(self._plain, {}, self._renumber(at, inside), shares)
            self._gradients.old_statistics.copy_(statistics)

    def average_within(self, step: int, weigh: Callable[[Replicas], None]) -> None:
        """Average the gradients within this machine alone, after `weigh` has got its processes."""
        with self._training.time_program():
            with self._machine.count_calls_within():
                weigh(Replicas(self._machine.inside, self._process.device))
            drive(self._run_within(StepContext(step, 0, 1, self._training.rand)))
