"""Run by three ranks for test_distributed.py: state outside the optimizer, loaded weights, `join()` and compilation.

The expected values come from DistributedDataParallel, from loops written out, and from uninterrupted runs.
"""

import copy
import gc
import pickle
import sys
import warnings
import weakref
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms import Join, Joinable, JoinHook
from torch.nn.parallel import DistributedDataParallel

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from tests.integrations.launch import accept_own_models
from tests.loops.guest_program import assert_same, average, compute_loss, create, save, train, warns

DILOCO = {"name": "diloco", "period": 3}


class Stateful(nn.Module):
    """A model with each kind of state, all of which changes its output."""

    def __init__(self, grows=False):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(6, 6).requires_grad_(False)
        self.student = nn.Linear(6, 3)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.grows = grows
        self.register_buffer("constant", torch.ones(70_000))
        self.register_buffer("book", torch.zeros(70_000))
        self.register_buffer("queue", torch.zeros(4))
        self.register_buffer("centre", torch.zeros(()))
        self.register_buffer("late", torch.zeros(()), persistent=False)
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        shift = self.book[0] + self.queue.mean() + self.centre + self.late + self.count / 100
        self.book.data.lerp_(x.mean(), 0.5)
        self.queue = torch.cat([self.queue, x[x > 1]] if self.grows else [self.queue[1:], x[0, :1]])
        self.count += (x > 0).sum()
        if self.count > 100:
            self.late.data += x[0, 0]
        return self.student(self.base(x)) + self.teacher(x) + shift


def create_stateful(**options):
    model = Stateful(**options)
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def train_stateful(model, optimizer, steps, called=None, accumulates=None, scaler=None):
    scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)
    for step in steps:
        optimizer.zero_grad()
        if accumulates is not None:
            with accumulates():
                scaler.scale(compute_loss(called, 50 + step)).backward()
        loss = compute_loss(called or model, step)
        overflows = scaler.is_enabled() and step == 3
        scaler.scale(loss * (torch.inf if overflows else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        model.teacher.weight.data.lerp_(model.student.weight.data, 0.3)
        model.centre.lerp_(loss.detach().tanh(), 0.5)


def assert_is_rank_zeros(found, expected, **tolerances):
    torch.testing.assert_close(found.state_dict(), save(expected, of_rank_zero=True)[0], **tolerances)


def case_buffers_and_teachers_are_those_of_ddp():
    def run(ours, way):
        model, optimizer = create_stateful()
        called = model
        if not ours or way != "unwrapped":
            called = DistributedDataParallel(model, broadcast_buffers=way != "local")
        accumulates = {"twice": nullcontext, "no_sync": getattr(called, "no_sync", None)}.get(way)
        with quorate.distributed(model, optimizer) if ours else nullcontext():
            train_stateful(model, optimizer, range(7), called, accumulates)
        return model

    for way in ("unwrapped", "twice", "no_sync"):
        assert_is_rank_zeros(run(True, way), run(False, way))
    assert_same(run(True, "local"), run(False, "local"), exact=False)


def case_local_steps_agree_at_the_end_and_resume_without_the_frozen_base():
    expected, optimizer = create_stateful(grows=True)
    with quorate.distributed(expected, optimizer, DILOCO):
        train_stateful(expected, optimizer, range(8))
        last = copy.deepcopy(expected)
    assert_is_rank_zeros(expected, expected, atol=0, rtol=0)
    assert_is_rank_zeros(expected.teacher, last.teacher)

    model, optimizer = create_stateful(grows=True)
    model.base.weight.zero_()
    with quorate.distributed(model, optimizer, DILOCO) as loop:
        model.base.load_state_dict(expected.base.state_dict())
        train_stateful(model, optimizer, range(5))
        own = save(model, optimizer)
        with loop.checkpoint():
            assert_is_rank_zeros(model, model, atol=0, rtol=0)
            whole = save(model, optimizer, of_rank_zero=True)
        train_stateful(model, optimizer, range(5, 8))
        follower = copy.deepcopy(model)
        loop.average_copy(follower)
    assert_same(model, expected)
    assert torch.equal(follower.book, expected.book)
    torch.testing.assert_close(follower.teacher.weight, average(last.teacher.weight))
    assert "shared.parameters" in loop.state_dict()["0"]["tensors"]

    for _, state in (own, whole):
        assert not any("base" in name or "constant" in name for name in state["param_groups"][0]["quorate"]["tensors"])
    weights, state = own
    model, optimizer = create_stateful(grows=True)
    del weights["queue"]
    model.load_state_dict(weights, strict=False)
    optimizer.load_state_dict(state)
    with quorate.distributed(model, optimizer, DILOCO):
        train_stateful(model, optimizer, range(5, 8))
    assert_same(model, expected)


def case_an_ended_loop_hands_its_state_over_and_the_next_one_frees_it():
    model, optimizer = create()
    with quorate.distributed(model, optimizer, DILOCO) as loop:
        train(model, optimizer, range(3))
        storage = weakref.ref(loop._loops[0].node.state.shared["parameters"].untyped_storage())
    assert optimizer.param_groups[0]["quorate"]["tensors"]["shared.parameters"].untyped_storage() is storage()
    with quorate.distributed(model, optimizer, DILOCO):
        assert storage() is None


def case_constants_do_not_travel_and_local_steps_do_not_communicate():
    model, optimizer = create()
    model.register_buffer("table", torch.ones(70_000))
    with quorate.distributed(model, optimizer, accept=["untracked buffer"]) as loop:
        train(model, optimizer, range(4))
        assert loop._node.trace.sent_bytes[dist.get_rank()] < model.table.nbytes / 10
        unpickled = pickle.loads(pickle.dumps(model))
        assert b"quorate" not in pickle.dumps(unpickled)
        unpickled.load_state_dict(unpickled.state_dict())
        model.table.data += dist.get_rank() + 1
        train(model, optimizer, range(32))
        assert model.table[0] == 2
    model, optimizer = create_stateful()
    with quorate.distributed(model, optimizer, DILOCO) as loop:
        train_stateful(model, optimizer, range(3))
        _, calls = loop._node.progress
        train_stateful(model, optimizer, range(2))
        assert loop._node.progress[1] == calls


def case_weights_that_are_set_before_the_first_step_are_the_start():
    expected, optimizer = create(seed=1)
    with quorate.distributed(expected, optimizer, DILOCO):
        train(expected, optimizer, range(4))
    model, optimizer = create()
    with quorate.distributed(model, optimizer, DILOCO):
        other, _ = create(seed=1)
        model[0].load_state_dict(other[0].state_dict())
        model[3].weight.data.copy_(other[3].weight.data)
        model[3].bias.data.copy_(other[3].bias.data)
        train(model, optimizer, range(4))
    assert_same(model, expected)


def case_weights_that_are_loaded_later_are_not_taken_for_progress():
    loaded = create(seed=1)[0][3]
    for program, codec, way in (
        (DILOCO, None, "averaged"),
        (DILOCO, None, "in place"),
        (DILOCO, None, "resumed"),
        (DILOCO, None, "rank 0"),
        (DILOCO | {"overlap": 2}, "int8", ""),
        ({"name": "local_sgd", "period": 3}, "top_k", ""),
        ("auto", None, ""),
    ):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, program, codec=codec) as loop:
            train(model, optimizer, range(4))
            values = loaded.state_dict()
            if way == "in place":
                values = {name: each.copy_(values[name]) for name, each in model[3].state_dict().items()}
            with loop.averaged() if way == "averaged" else nullcontext():
                if way != "rank 0" or dist.get_rank() == 0:
                    model[3].load_state_dict(values)
            if way == "rank 0":
                loop.synchronize()
            if way == "resumed":
                loop.load_state_dict(loop.state_dict())
            optimizer.param_groups[0]["lr"] = 0.0
            with nullcontext() if program == "auto" or way == "rank 0" else warns("loaded after step 4"):
                train(model, optimizer, range(4, 10))
        assert_same(model[3], loaded, exact=False)


def case_running_statistics_resume_exactly_if_they_are_loaded_within_the_loop():
    expected, optimizer = create(norm=True)
    with quorate.distributed(expected, optimizer):
        train(expected, optimizer, range(4))
        saved = save(expected, optimizer)
        train(expected, optimizer, range(4, 6))
    model, optimizer = create(norm=True)
    with quorate.distributed(model, optimizer):
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        train(model, optimizer, range(4, 6))
    assert_same(model, expected)


def case_weights_that_one_process_swaps_in_and_out_change_nothing():
    def run(swaps):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, DILOCO):
            train(model, optimizer, range(4))
            if swaps:
                for each in save(create(seed=1)[0], model):
                    model.load_state_dict(each)
            train(model, optimizer, range(4, 7))
        return model

    assert_same(run(dist.get_rank() == 0), run(False))


class Counter(Joinable, JoinHook):
    """Counts the batches of all workers."""

    join_device = torch.device("cpu")
    join_process_group = property(lambda _: dist.group.WORLD)

    def __init__(self):
        super().__init__()
        self.total = 0

    def join_hook(self, **_):
        return self

    def main_hook(self, own=0.0):
        self.total += round(3 * average(torch.tensor(own)).item())

    def post_hook(self, is_last_joiner):
        self.is_last = is_last_joiner


def case_join_gives_the_model_of_ddp():
    def run(ours, counts, way="", **options):
        model, optimizer = create_stateful()
        called = DistributedDataParallel(model)
        accumulates = called.no_sync if way == "no_sync" else None
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, enabled=way == "scaler")
        outer = called.join() if way == "outside" else nullcontext()
        with outer, quorate.distributed(called, optimizer) if ours else nullcontext():
            for _ in range(1 + (way == "epochs")):
                stops = pytest.raises(RuntimeError, match="exhausted") if way == "throws" else nullcontext()
                with stops, nullcontext() if way == "outside" else called.join(**options):
                    train_stateful(model, optimizer, range(counts[dist.get_rank()]), called, accumulates, scaler)
        return model

    for counts, way, options in (
        ((2, 5, 3), "epochs", {}),
        ((4, 0, 2), "", {"divide_by_initial_world_size": False}),
        ((2, 3, 3), "no_sync", {}),
        ((2, 5, 5), "scaler", {}),
        ((3, 2, 1), "outside", {}),
        ((3, 2, 4), "throws", {"throw_on_early_termination": True}),
        ((2, 2, 2), "", {"enable": False}),
    ):
        assert_is_rank_zeros(run(True, counts, way, **options), run(False, counts, way, **options))


def case_a_worker_that_has_joined_makes_empty_local_steps():
    for counts, divides in (((4, 4, 4), True), ((2, 7, 4), True), ((2, 7, 4), False)):
        count = counts[dist.get_rank()]
        expected, optimizer = create()
        for start in range(0, max(counts), 3):
            train(expected, optimizer, range(start, min(start + 3, count)))
            weight = torch.tensor(float(divides or start < count))
            for each in expected.parameters():
                each.data.copy_(average(weight * each) / average(weight))

        model, optimizer = create()
        counter = Counter()
        with quorate.distributed(model, optimizer, "local_sgd", period=3):
            called = DistributedDataParallel(model)
            with Join([called, counter], divide_by_initial_world_size=divides):
                for step in range(count):
                    train(called, optimizer, [step])
                    Join.notify_join_context(counter)
                    counter.main_hook(1.0)
        assert_same(model, expected, exact=False)
        assert (counter.total, counter.is_last) == (sum(counts), count == max(counts))


def case_what_needs_all_workers_is_refused_after_one_has_joined():
    for program, message in (("auto", "same number of steps"), (DILOCO, "after the end of `join")):
        model, optimizer = create()
        called = DistributedDataParallel(model)
        context = quorate.distributed(called, optimizer, program)
        with pytest.raises(QuorateError, match=message), context as loop, called.join():  # noqa: PT012
            train(called, optimizer, range(1 + bool(dist.get_rank())))
            if dist.get_rank():
                loop.synchronize()


def case_a_compiled_model_and_step_train_as_with_ddp():
    expected, _ = create()
    train(DistributedDataParallel(expected), torch.optim.SGD(expected.parameters(), 0.1), range(3))
    for wraps in (False, True):
        model, _ = create()
        model.register_buffer("constant", torch.ones(1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        optimizer.step = torch.compile(optimizer.step, backend="eager")
        called = DistributedDataParallel(model) if wraps else model
        called = torch.compile(called, backend="eager", fullgraph=not wraps)
        with quorate.distributed(called, optimizer):
            train(called, optimizer, range(3))
        del model.constant
        assert_same(model, expected, exact=False)


def case_changing_gains_compile_a_step_again_at_most_once():
    def count_graphs(rate, distributes):
        def compile_graph(graph, inputs):
            compiled = torch._dynamo.lookup_backend("aot_eager")(graph, inputs)  # which may begin again
            graphs.append(graph)
            return compiled

        torch.compiler.reset()
        graphs = []
        model = nn.Linear(2, 2, bias=False)
        optimizer = torch.optim.AdamW(model.parameters(), rate)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=12)
        step = torch.compile(lambda: optimizer.step(), backend=compile_graph)
        program = {"name": "streaming_sgd", "adaptive_rate": True, "fragments": 1}
        with quorate.distributed(model, optimizer, program) if distributes else nullcontext():
            for _ in quorate.split_work(range(16)) if distributes else range(3):
                optimizer.zero_grad()
                (model(torch.randn(2)) - torch.randn(2)).square().sum().backward()
                step()
                scheduler.step()
        return len(graphs)

    torch.manual_seed(dist.get_rank())
    for make_rate, added in ((float, 0), (torch.tensor, 1)):  # the latter for a weight decay that changes
        assert count_graphs(make_rate(0.01), True) <= count_graphs(make_rate(0.01), False) + added


def case_a_compiled_function_may_hold_backward_and_clipping():
    def take_step(model, optimizer, x):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    torch.manual_seed(0)
    expected = nn.Linear(2, 2)
    model = copy.deepcopy(expected)
    wrapped = DistributedDataParallel(expected)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    compiled = torch.compile(take_step, backend="eager")
    with quorate.distributed(model, optimizer):
        for step in range(3):
            x = torch.tensor([step, dist.get_rank()], dtype=torch.float32)
            take_step(wrapped, torch.optim.SGD(expected.parameters(), 0.1), x)
            compiled(model, optimizer, x)
    assert_same(model, expected, exact=False)


def main():
    torch.set_num_threads(1)
    warnings.simplefilter("error", QuorateWarning)
    accept_own_models()
    dist.init_process_group("gloo")
    create()  # imports much of torch
    gc.freeze()  # each loop searches all other objects for DDP wrappers
    for name in sys.argv[1:] or [each for each in globals() if each.startswith("case_")]:
        with warnings.catch_warnings():  # `Join` changes the filters
            globals()[name]()
    dist.destroy_process_group()
    print("passed", flush=True)


if __name__ == "__main__":
    main()
