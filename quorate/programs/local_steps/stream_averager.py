"""The averager of `streaming_sgd` between workers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.flat_views import get_template, materialize, write_slice
from quorate.core.messages import Message, Ragged, size_in_bytes
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf, leaves
from quorate.exchange.codecs.common.properties import get_fidelity, get_final_codec, load_cpu_kernels
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs.local_steps.change_buckets import ChangeBucket, make_bucket, make_fragments, require_own_memory
from quorate.programs.local_steps.fragments import Fragment, join_buckets
from quorate.programs.local_steps.remainders import REMAINDER, restore_rounding, view_unrounded
from quorate.programs.local_steps.routes import AllGather, Outcome, ReduceScatter, Route, Sent
from quorate.programs.scaling import rule
from quorate.programs.scaling.measure import Measured
from quorate.programs.scaling.rounds import Rounds
from quorate.training.training import Training

OWN_STATE = ("sent", "residuals", "rate_control", REMAINDER)
"""The keys of a worker's state that are missing before the first step."""


class _InTransit(NamedTuple):
    """The round of a fragment, with this worker's message for each bucket.

    Args:
        step: The number of steps done when it was sent.
    """

    step: int
    shares: Sequence[float]
    stretch: float
    sent: list[Message]
    outcome: Awaitable[Outcome]


class StreamAverager:
    """A worker's parameters, the average that is equal on all workers, and the exchanges between them.

    Args:
        own: This worker's state, with its `parameters` (d,).
        average: The average (d,), on the device that is to keep it.
    """

    def __init__(
        self, node: Node, training: Training, exchange: Exchange, rounds: Rounds, own: Tree, average: Tensor
    ) -> None:
        self.local = leaf(own, "parameters")
        require_own_memory(self.local)
        self._node = node
        self._rounds = rounds
        self._rand = training.rand
        self.average = widen(materialize(average))
        self._rounding = restore_rounding(self.local, own, self.average.device)
        load_cpu_kernels(exchange.codec, self.local)
        self._layout = training.layout
        self._exchange = exchange
        self._fragments = self._make_fragments(exchange)
        self._in_transit: dict[int, _InTransit] = {}
        self.weights: Weights = None
        """The workers' weights in the rounds that begin next."""
        self.rate: float | None = 1.0
        """A number that is proportional to the user's present learning rate; None while not all workers train."""
        self._script = training.script
        self.wants_check = False
        """Whether this worker asks all others to measure their speeds again."""
        self.is_check_due = False
        """Whether such a request has reached all workers."""
        self.has_waited = False
        """Whether a worker has held this one up that should not."""
        self._measured = rule.State()
        has_fixed_length = False
        if rounds.adaptive_rate and "rate_control" in own:
            self._measured, has_fixed_length = rule.read_state(leaf(own, "rate_control"))
        fidelity = get_fidelity(exchange.codec)
        self.set_conditions(rule.Conditions(rounds, has_fixed_length=has_fixed_length, fidelity=fidelity))
        self._residuals: dict[str, Tensor] = {}
        self._route: Route = AllGather(node, rounds.adaptive_rate, training.script is not None)
        if rounds.scatter:
            load_cpu_kernels(exchange.codec, get_template(self.local, torch.device("cpu")))  # the host averages shards
            self._route = ReduceScatter(node, self._layout, exchange.on_coding, rounds.adaptive_rate)
            # With other fragments or workers, this worker owns other shards, and the rounding errors are lost.
            names = self._route.list_residuals([each for buckets in self._fragments for each in buckets])
            self._residuals = {name: each for name, each in leaves(branch(own, "residuals")) if name in names}

    def set_conditions(self, conditions: rule.Conditions) -> None:
        """Tell the rule for the rate what it can't measure, and take its `decision`."""
        self.conditions = conditions
        self.decision = rule.decide(self._measured, conditions)

    def _add_round(self, fragment: int, measured: Measured, rate: float) -> None:
        self._measured = rule.update(self._measured, self.conditions, fragment, measured, rate)
        self.decision = rule.decide(self._measured, self.conditions)

    def _make_fragments(self, exchange: Exchange) -> list[Fragment]:
        like = torch.empty(0, dtype=self.average.dtype, device=self.local.device)
        layout = self._layout
        fragments = make_fragments(layout, self._rounds.fragments, exchange, like)
        if layout.buffers:
            fragments[-1].append(make_bucket(slice(layout.parameters.numel, layout.numel), layout, exchange, like))
        if not hasattr(self._node, "between_gpus"):  # a simulated worker's messages may stay on its device
            return [Fragment(each) for each in fragments]
        return join_buckets(fragments, like.device)

    def _make_final_fragments(self) -> list[Fragment]:
        codec = get_final_codec(self._exchange.codec)
        if codec is self._exchange.codec:
            return self._fragments
        return self._make_fragments(replace(self._exchange, codec=codec))

    def count_final_cycles(self) -> float:
        """Return the cycles that the link needs for `finish`: the rounds in transit, and those with the final codec."""
        sizes = []
        for fragments in (self._fragments, self._make_final_fragments()):
            sizes.append(sum(size_in_bytes(bucket.template) for each in fragments for bucket in each))
        return 1 + sizes[1] / max(1, sizes[0])

    def is_behind(self) -> bool:
        """Return whether the other workers have gone on without this one."""
        return False

    def send(self, fragment: int, step: int) -> None:
        """Start the exchange of a fragment that is not in transit."""
        self._start(fragment, step, self.weights or [1 / self._node.size] * self._node.size, self.decision.stretch)

    def _start(
        self, fragment: int, step: int, shares: Sequence[float], stretch: float, messages: list[Message] | None = None
    ) -> None:
        """Start an exchange; `messages` has this worker's, if they have been encoded before."""
        node, buckets = self._node, self._fragments[fragment]
        rands = [self._rand.fold("bucket", each.place.start) for each in buckets]
        contexts = [StepContext(step, node.rank, node.size, each) for each in rands]
        note = None
        if self._script is not None:  # it arrives with the change
            note = self._script.rates.queue(self.local.device, self.wants_check)
        local = view_unrounded(self.local, self._rounding)
        change = buckets.take_messages(messages) if messages else buckets.encode(local, self.average, contexts)
        sent = Sent(buckets, change, contexts, stretch)
        outcome = self._route.start(fragment, sent, shares, self._residuals, note)
        self._in_transit[fragment] = _InTransit(step, shares, stretch, change.kept, outcome)

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Wait for a fragment, and merge it."""
        outcome = await self._merge_fragment(fragment)
        if self.rate is not None:
            self._read_notes(outcome)
            self._add_round(fragment, *self._combine_shards(self._measure(outcome), self.rate))

    def _measure(self, outcome: Outcome) -> Measured:
        workers: float = self._node.size
        if self.weights is not None and self.conditions.processes:
            workers = 1 / sum(each**2 for each in self.weights)
        return Measured.add_up(outcome.agreement, workers)

    def _combine_shards(self, measured: Measured, rate: float) -> tuple[Measured, float]:
        """Return the round of the whole model, so that the processes with its shards have one rate and one clock."""
        if self._script is None:
            return measured, rate
        shards = self._script.nodes.gather_shards([measured.agreement, measured.square, rate, self.is_check_due])
        if len(shards) == 1:
            return measured, rate
        agreements, squares, rates, are_checks_due = zip(*shards, strict=True)
        self.is_check_due = any(are_checks_due)
        return Measured.join(agreements, squares, measured.workers), rates[0]

    def _read_notes(self, outcome: Outcome) -> None:
        if self._script is not None and outcome.notes:
            notes = torch.stack(outcome.notes).cpu()
            self.is_check_due |= bool(notes[:, -1].any())
            self._script.rates.compare_queued(notes[:, :-1].unbind(), self._node.rank)
            if self._script.rates.are_on_gpu:
                self.rate = self._script.rates.largest

    async def _merge_fragment(self, fragment: int, *, resets: bool = False) -> Outcome:
        """Merge a fragment; with `resets`, this worker's parameters then take the values of the average."""
        outcome = await self._in_transit.pop(fragment).outcome

        def merge(local: Tensor, average: Tensor) -> None:
            outcome.merge(local, average)
            for bucket in self._fragments[fragment] if resets else ():
                write_slice(local, bucket.place, average[bucket.place])

        await self._write_models(merge)
        self._residuals |= outcome.residuals
        return outcome

    async def _write_models(self, write: Callable[[Tensor, Tensor], object]) -> None:
        """Let a function change the unrounded parameters and the average in place; simulated ranks may share them."""

        def apply(local: Tensor, average: Tensor, rounding: Tree) -> tuple[Tensor, Tensor, Tree]:
            write(view_unrounded(local, rounding), average)
            return local, average, rounding

        written = await self._node.compute(apply, self.local, self.average, self._rounding, donate=True)
        self.local, self.average, self._rounding = written

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """Give all workers the same parameters, by one more exchange of each fragment; two are in transit at a time."""
        for fragment in in_transit:  # a loop has sent this after its last step, and may have changed the model since
            await self._in_transit.pop(fragment).outcome
        usual = self._fragments
        count = len(usual)
        self._fragments = self._make_final_fragments()
        self.send(0, step)
        for fragment in range(count):
            if fragment + 1 < count:
                self.send(fragment + 1, step)
            await self._merge_fragment(fragment, resets=True)
        self._fragments = usual
        self._residuals = {}  # the script may load other weights now

    async def hand_over(self, step: int) -> None:
        """Give all workers the same average for the next program, if they lack that; no round is open."""

    def shared_state(self) -> Tree:
        """Return the state that is equal on all workers: the average, and which fragments are in transit."""
        coming = {}
        for fragment, exchange in self._in_transit.items():
            shares = torch.tensor(exchange.shares, dtype=torch.float64, device="cpu")
            coming[str(fragment)] = {"step": torch.tensor(exchange.step, device="cpu"), "shares": shares}
        return {"average": self.average, "coming": coming}

    def own_state(self) -> Tree:
        """Return this worker's parameters and messages in transit, so that a checkpoint need not wait for those."""
        sent: dict[str, Tensor | Tree] = {}
        for fragment, exchange in self._in_transit.items():
            for number, message in enumerate(exchange.sent):
                sent[f"{fragment}_{number}"] = {str(index): tensor for index, tensor in enumerate(message)}
            if self._rounds.adaptive_rate:
                sent[f"{fragment}_stretch"] = torch.tensor(exchange.stretch, dtype=torch.float64, device="cpu")
        state: dict[str, Tensor | Tree] = {"parameters": self.local, "sent": sent, **self._rounding}
        if self._rounds.scatter:
            state["residuals"] = dict(self._residuals)
        if self._rounds.adaptive_rate:
            state["rate_control"] = rule.write_state(self._measured, self.conditions)
        return state

    def send_again(self, shared: Tree, own: Tree) -> dict[int, int]:
        """Restart the exchanges that were in transit at a checkpoint; return the step of each, by fragment.

        A worker that has lost its message sends its present change. With another number of workers, the exchanges are
        dropped, which loses nothing: the next change of a fragment includes them.
        """
        coming = branch(shared, "coming")
        sent = branch(own, "sent")
        steps = {name: int(leaf(branch(coming, name), "step")) for name in coming}
        for name in sorted(steps, key=steps.__getitem__):
            shares = leaf(branch(coming, name), "shares").tolist()
            if len(shares) != self._node.size:
                continue
            read = partial(self._read_message, sent, name)
            messages = [read(number, bucket) for number, bucket in enumerate(self._fragments[int(name)])]
            stretch = float(leaf(sent, f"{name}_stretch")) if f"{name}_stretch" in sent else self.decision.stretch
            self._start(int(name), steps[name], shares, stretch, messages if all(messages) else None)
        return {fragment: each.step for fragment, each in self._in_transit.items()}

    def _read_message(self, sent: Tree, fragment: str, number: int, bucket: ChangeBucket) -> Message:
        """Return a message of `own_state`; an empty one if it is missing, or was made for other buckets."""
        saved = branch(sent, f"{fragment}_{number}")
        tensors = [leaf(saved, str(index)).to(self.local.device) for index in range(len(saved))]
        if not isinstance(bucket.template, Ragged) and _list_shapes(tensors) != _list_shapes(bucket.template):
            tensors = []
        return type(bucket.template)(tensors)


def _list_shapes(tensors: Sequence[Tensor]) -> list[torch.Size]:
    return [each.shape for each in tensors]
