"""Run by two ranks for test_ddp_hook.py: compressed gradients, by `Overlap` and by the DDP hook."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorate import ddp_hook
from quorate.core.errors import QuorateError, RunError
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.collectives.auto import auto
from quorate.exchange.collectives.direct import direct
from quorate.exchange.collectives.ring import ring
from quorate.exchange.exchange import Exchange
from quorate.loops.ddp.overlap import Overlap
from quorate.loops.group.training_loop import DistributedLoop
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.engines.processes.overlap_program import flat, loss, model, train

STEPS = 4
ONE, SEVERAL = (1 << 30, 1 << 30), (400, 4000)  # sizes of buckets
TOP_K = ErrorFeedback(TopK(0.05))
EXCHANGES = (Exchange(TOP_K), Exchange(PowerSgd(2)), Exchange(PowerSgd(), collective=direct))
Named = dict[str, Tensor]


def same_everywhere(tensor: Tensor) -> bool:
    both = [torch.empty_like(tensor) for _ in range(2)]
    dist.all_gather(both, tensor)
    return torch.equal(*both)


def gradients(module: nn.Module) -> Named:
    return {name.removeprefix("module."): each.grad.clone() for name, each in module.named_parameters()}


def local(rank: int, step: int) -> Named:
    """Return what a rank's gradient would be on its own."""
    module = model()
    loss(module, rank, step).backward()
    return gradients(module)


def mean(step: int, weights: tuple[float, float]) -> Named:
    both = [local(rank, step) for rank in range(2)]
    return {name: weights[0] * both[0][name] + weights[1] * both[1][name] for name in both[0]}


def residuals(codec: Codec, held: Named, rank: int, weights: tuple[float, float]) -> Named:
    """Return the weighted sum of both ranks' residuals, by parameter; codecs that sum have weighted theirs already."""
    own = {name.removeprefix("residual/"): each for name, each in held.items() if name.startswith("residual/")}
    share = 1.0 if isinstance(codec, PowerSgd) else weights[rank]
    totals = {name: share * each for name, each in sorted(own.items())}
    for each in totals.values():
        dist.all_reduce(each)
    return totals


Way = Callable[[Exchange, tuple[float, float]], Iterator[tuple[nn.Module, nn.Module, Callable[[], Named]]]]


def overlapped(node: ProcessNode, sizes: tuple[int, int]) -> Way:
    @contextmanager
    def way(exchange, weights):
        module = model()
        over = Overlap(module, node, exchange, weights=weights, bucket_bytes=sizes)
        assert len(over.buckets) == (1 if sizes is ONE else 3)
        yield module, module, over.state_dict
        assert over.seconds.waited > 0
        assert len(over.seconds.ready) == len(over.buckets)
        assert 0 <= over.seconds.ready[0] <= over.seconds.ready[-1] <= over.seconds.backward
        over.close()

    return way


def hooked(node: ProcessNode, cap: float) -> Way:
    @contextmanager
    def way(exchange, weights):
        module = model()
        called = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=cap)
        hook = ddp_hook(exchange, node, weights=weights)
        buckets = set()

        def counted(state, bucket):
            buckets.add(bucket.index())
            return hook(state, bucket)

        called.register_comm_hook(called, counted)
        yield called, module, hook.state_dict
        assert len(buckets) == (1 if cap > 1 else 3)

    return way


def residuals_keep_what_codecs_lose(node: ProcessNode) -> None:
    """The gradients of all steps are the sum of what was exchanged and the residual, for buckets of any size."""
    names = set(local(0, 0))
    for way in (overlapped(node, ONE), overlapped(node, SEVERAL), hooked(node, 25), hooked(node, 0.001)):
        for exchange in EXCHANGES:
            for weights in ((0.5, 0.5), (0.25, 0.75)):
                with way(exchange, weights) as (called, module, state_dict):
                    exchanged = dict.fromkeys(names, 0.0)
                    for step in range(STEPS):
                        module.zero_grad()
                        loss(called, node.rank, step).backward()
                        got = gradients(module)
                        assert same_everywhere(torch.cat([each.reshape(-1) for each in got.values()]))
                        exchanged = {name: exchanged[name] + got[name] for name in names}
                        if step == 0:
                            within_the_bound(exchange, got, mean(0, weights))
                    left = residuals(exchange.codec, state_dict(), node.rank, weights)
                    wanted = [mean(step, weights) for step in range(STEPS)]
                    for name in names:
                        torch.testing.assert_close(
                            exchanged[name] + left[name], sum(each[name] for each in wanted), rtol=1e-4, atol=1e-6
                        )


def within_the_bound(exchange: Exchange, got: Named, wanted: Named) -> None:
    off = sum(float((got[name] - wanted[name]).square().sum()) for name in wanted)
    size = sum(float(each.square().sum()) for each in wanted.values())
    assert 0 < off <= size, f"{exchange}: {off} of {size}"


def the_hook_and_overlap_agree(node: ProcessNode) -> None:
    """One bucket of all parameters: the largest entries are the same ones in any order."""
    with overlapped(node, ONE)(Exchange(TOP_K), (0.5, 0.5)) as (called, module, _):
        expected = train(called, module, node.rank)
    with hooked(node, 25)(Exchange(TOP_K), (0.5, 0.5)) as (called, module, _):
        assert torch.equal(train(called, module, node.rank), expected)


def two_changed_lines(node: ProcessNode) -> None:
    for name in ("power_sgd", "top_k"):
        module = model()
        called = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=0.001)
        called.register_comm_hook(None, ddp_hook(name))
        assert same_everywhere(train(called, module, node.rank))


def another_codec_keeps_the_residual(node: ProcessNode) -> None:
    module = model()
    over = Overlap(module, node, [Exchange(TOP_K), Exchange(), Exchange(TOP_K)], bucket_bytes=SEVERAL)
    loss(module, node.rank, 0).backward()
    before = over.state_dict()
    assert {name.split("/")[1] for name in before if "/" in name} == {
        *over.buckets[0].layout.views(over.buckets[0].flat),
        *over.buckets[2].layout.views(over.buckets[2].flat),
    }
    over.use(0, Exchange(PowerSgd()))  # its residual is weighted
    over.use(2, Exchange(ErrorFeedback(TopK(0.5))))
    after = over.state_dict()
    for index, share in ((0, 0.5), (2, 1.0)):
        for name, _, _ in over.buckets[index].layout.places:
            assert torch.equal(after[f"residual/{name}"], share * before[f"residual/{name}"])
        assert over.buckets[index].state["residual"].abs().sum() > 0
    module.zero_grad()
    loss(module, node.rank, 1).backward()
    assert same_everywhere(torch.cat([each.reshape(-1) for each in gradients(module).values()]))


def a_resumed_run_is_the_uninterrupted_one(node: ProcessNode) -> None:
    for exchange in EXCHANGES:
        ends = []
        for stop in (STEPS, 2):
            module = model()
            over = Overlap(module, node, exchange, bucket_bytes=SEVERAL)
            for step in range(STEPS):
                if step == stop:
                    held, parameters = over.state_dict(), module.state_dict()
                    over.close()
                    module = model()
                    module.load_state_dict(parameters)
                    over = Overlap(module, node, exchange, bucket_bytes=SEVERAL)
                    over.load_state_dict(held)
                    other = Overlap(model(), node, exchange, bucket_bytes=ONE)
                    other.load_state_dict(held)
                    again = {name: each for name, each in other.state_dict().items() if name.startswith("residual")}
                    assert all(torch.equal(each, held[name]) for name, each in again.items())
                optimizer = torch.optim.SGD(module.parameters(), 0.1)
                optimizer.zero_grad()
                loss(module, node.rank, step).backward()
                optimizer.step()
            ends.append(flat(module))
        assert torch.equal(*ends)


def invalid_use_is_refused(node: ProcessNode) -> None:
    module = model()
    with pytest.raises(QuorateError, match="`ring` supports one sum at a time"):
        Overlap(module, node, Exchange(collective=ring))
    with pytest.raises(QuorateError, match="got 2 exchanges for 3 buckets"):
        Overlap(module, node, [Exchange(), Exchange()], bucket_bytes=SEVERAL)
    over = Overlap(module, node, Exchange(TOP_K))
    with pytest.raises(QuorateError, match=r"`residual/4\.bias` of the codec state should have the shape \[4\]"):
        over.load_state_dict({"step": torch.tensor(3)})
    over.close()
    with overlapped(node, SEVERAL)(Exchange(collective=auto), (0.5, 0.5)) as (called, module, _):
        assert same_everywhere(train(called, module, node.rank))
    for way in (overlapped(node, SEVERAL), hooked(node, 0.001)):
        with pytest.raises(RunError) as caught, way(Exchange(TOP_K), (0.5, 0.5)) as (called, _, _):
            (torch.nan * loss(called, node.rank, 0)).backward()
        assert f"step 1, rank {node.rank}: entry 0 of `" in str(caught.value)
        assert ".weight` of the update is nan, which error_feedback(" in str(caught.value).replace("bias", "weight")


def a_scaler_skips_an_overflow_on_all_ranks(node: ProcessNode) -> None:
    """Only one rank's loss is infinite, and only in one step."""

    def skipped(called: nn.Module, module: nn.Module, optimizer: torch.optim.Optimizer) -> list[int]:
        scaler, moved = torch.amp.GradScaler("cpu", init_scale=4.0), []
        for step in range(STEPS):
            optimizer.zero_grad()
            before, factor = flat(module).clone(), float("inf") if (node.rank, step) == (1, 2) else 1.0
            scaler.scale(factor * loss(called, node.rank, step)).backward()
            scaler.step(optimizer)
            scaler.update()
            moved.append(float((flat(module) - before).norm()))
        assert scaler.get_scale() == 2.0
        assert same_everywhere(flat(module))
        return [step for step, length in enumerate(moved) if not length]

    for way in (overlapped(node, SEVERAL), hooked(node, 0.001)):
        with way(Exchange(TOP_K), (0.5, 0.5)) as (called, module, _):
            assert skipped(called, module, torch.optim.SGD(module.parameters(), 0.1)) == [2]
    module = model()
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    with DistributedLoop(module, optimizer, synchronous_sgd, node, exchange=Exchange(TOP_K)):
        assert skipped(module, module, optimizer) == [2]


def main() -> None:
    torch.set_num_threads(1)
    with group(timeout=200) as node:
        residuals_keep_what_codecs_lose(node)
        the_hook_and_overlap_agree(node)
        two_changed_lines(node)
        another_codec_keeps_the_residual(node)
        a_resumed_run_is_the_uninterrupted_one(node)
        invalid_use_is_refused(node)
        a_scaler_skips_an_overflow_on_all_ranks(node)
    print("passed")


if __name__ == "__main__":
    main()
