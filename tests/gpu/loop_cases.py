"""Cases of `test_training.py`: own training loops on GPUs. The first ones come before the ranks join a group."""

from __future__ import annotations

import io
import os
import runpy

import pytest
import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import quorate
from quorate import distributed
from quorate.core.errors import QuorateError, RunError
from quorate.engines.processes.same_on_all import require_same
from quorate.loops.group.joining import join_processes
from tests.gpu import plain
from tests.gpu.machine import IS_REAL, join_nccl, start_rank, use_kernels
from tests.gpu.plain import PROGRAMS, STEPS, assert_close, flatten, make_model, make_optimizer, train, train_plainly
from tests.integrations.launch import ROOT, run_cases
from tests.loops.rewinding import rewinding

CODEC_TOLERANCE = 1e-2 if IS_REAL else 1e-5  # a real GPU rounds otherwise, which may change an encoded number


def get_size():
    return int(os.environ["WORLD_SIZE"])


def run_loop(place, program, dtype=torch.float32, **settings):
    """Return the parameters after training on the device `place`; each rank initialises its model otherwise."""
    rank = int(os.environ["RANK"])
    model = make_model(rank).to(place, dtype)
    before = {(each.device, each.dtype) for each in model.parameters()}
    optimizer = make_optimizer(model)
    with distributed(model, optimizer, program, **PROGRAMS.get(program, {}) | settings):
        train(model, optimizer, range(STEPS), [rank])
    assert {(each.device, each.dtype) for each in model.parameters()} == before
    return flatten(model)


def make_wide_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 1100), nn.Tanh(), nn.Linear(1100, 1100), nn.Tanh(), nn.Linear(1100, 1))


def make_sgd(model):
    return torch.optim.SGD(model.parameters(), 0.05)


def assert_same_on_all(values):
    first = values.cuda()
    dist.broadcast(first, 0)
    assert torch.equal(first.cpu(), values)


def case_a_new_group_refuses_models_on_one_gpu(folder):
    start_rank()
    with pytest.raises(RunError, match=r"(?s)ranks 0 and 1 are on the same GPU.*LOCAL_RANK"):
        run_loop("cuda:0", "synchronous_sgd")


def case_a_new_group_uses_the_gpu_of_the_model_and_not_of_the_local_rank(folder):
    start_rank()
    gpu = (torch.cuda.current_device() + 1) % get_size()
    assert_close(run_loop(f"cuda:{gpu}", "diloco"), train_plainly("diloco", get_size()), "diloco")


def case_a_new_group_keeps_the_watchdog_for_the_collectives_of_the_script(folder):
    start_rank()
    seen = {}

    def watch(name, create):
        def call(*args, **kwargs):
            seen[name] = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING")
            return create(*args, **kwargs)

        call.Options = getattr(create, "Options", None)
        return call

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as torchrun does
        for name in ("init_process_group", "ProcessGroupNCCL"):
            patch.setattr(dist, name, watch(name, getattr(dist, name)))
        run_loop("cuda", "diloco")
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1"
    assert seen == {"init_process_group": "1", "ProcessGroupNCCL": "0"}


def case_gpus_draw_different_numbers_although_only_rank_0_has_drawn_on_the_cpu(folder):
    start_rank()
    rank = int(os.environ["RANK"])
    model = make_model().cuda()
    torch.manual_seed(0)
    if rank == 0:
        torch.rand(1)
    with distributed(model, make_optimizer(model), "diloco", period=2):
        within = torch.rand(1, device="cuda").item()
    after = torch.rand(1, device="cuda")
    torch.manual_seed(0)
    expected = torch.rand(1, device="cuda").item(), torch.rand(1, device="cuda").item()
    assert (within == expected[0]) == (rank == 0)
    assert after.item() == expected[1]


def case_processes_on_cpus_and_gpus_train_together(folder):
    start_rank()
    torch.manual_seed(0)
    place = "cpu" if os.environ["RANK"] == "1" else "cuda"
    model = make_model(0).to(place)
    optimizer = make_optimizer(model)
    with distributed(model, optimizer, "diloco", device="cpu", timeout=20, **PROGRAMS["diloco"]):
        train(model, optimizer, range(STEPS), [int(os.environ["RANK"])])
    assert_close(flatten(model), train_plainly("diloco", get_size()), "diloco")


def case_models_share_a_gpu_over_gloo(folder):
    start_rank()
    for program in ("synchronous_sgd", "diloco"):
        assert_close(run_loop("cuda:0", program, device="cpu"), train_plainly(program, get_size()), program)


def case_an_existing_group_refuses_models_on_one_gpu(folder):
    join_nccl()
    with pytest.raises(RunError, match="ranks 0 and 1 are on the same GPU"):
        run_loop("cuda:0", "synchronous_sgd")


def case_nccl_refuses_cpu_tensors_and_a_node_takes_them(folder):
    rank = join_nccl()
    size = get_size()
    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        dist.all_reduce(torch.ones(1))
    if not IS_REAL:  # NCCL would hang
        dist.all_reduce(torch.ones(1).cuda())
        with pytest.raises(RuntimeError, match="constrained to"):
            dist.all_reduce(torch.ones(1).cuda((rank + 1) % size))
    require_same({"a text": "equal"}, "")
    with join_processes(torch.device("cuda", rank), "cuda", None) as everyone:
        assert everyone.timeout == 120  # that of the group
        for node in (everyone, everyone.among(range(size)[::-1])):
            own = torch.tensor([node.rank], dtype=torch.int8)
            expected = [(each, "cpu") for each in range(size)]
            assert node.all_reduce(own.clone()).wait().item() == sum(range(size))
            for work in (
                node.all_gather((own,)),
                node.all_gather((own, own.cuda())),
                node.all_to_all([(own,)] * size, [(own,)] * size),
            ):
                assert [(each[0].item(), each[0].device.type) for each in work.wait()] == expected
            if node.rank == 1:
                node.send(0, (own,)).wait()
            if node.rank == 0:
                assert node.recv(None, (own,)).wait() == (1, (torch.tensor([1]),))
        dist.barrier()


def case_a_model_on_the_cpu_beside_those_on_gpus_is_refused(folder):
    rank = join_nccl()
    with pytest.raises(RunError, match="rank 1 is on no GPU"):
        run_loop("cpu" if rank == 1 else "cuda", "synchronous_sgd")


def case_programs_equal_plain_pytorch(folder):
    join_nccl()
    for program in PROGRAMS:
        assert_close(run_loop("cuda", program), train_plainly(program, get_size()), program)
    for program, settings in (("parameter_server", {}), ("synchronous_sgd", {"collective": "ring"})):
        assert_close(run_loop("cuda", program, **settings), train_plainly("synchronous_sgd", get_size()), program)


@pytest.mark.slow
def case_other_programs_and_codecs_give_what_they_give_on_cpus(folder):
    join_nccl()
    sites = {"ranks": [[0], list(range(1, get_size()))]}
    for program, settings in (
        ("gossip", {}),
        ("push_sum", {}),
        ("easgd", {"period": 2}),
        ("hierarchical_local_sgd", {"period": 4, "site_period": 2, "sites": sites}),
        ("synchronous_sgd", {"codec": "fp16"}),
        ("local_sgd", {"codec": {"name": "top_k", "ratio": 0.3}}),
        ("local_sgd", {"aggregator": "median"}),
        ("diloco", {"codec": "int8", "overlap": 1}),
    ):
        found = run_loop("cuda", program, **settings)
        assert_close(found, run_loop("cpu", program, **settings), (program, settings), CODEC_TOLERANCE)


@pytest.mark.slow
def case_several_buckets_give_what_plain_pytorch_gives(folder):
    """The model has 5 MB, and buckets of their usual size."""
    rank = join_nccl()
    for program, settings, tolerance in (
        ("synchronous_sgd", {}, 1e-3),
        ("synchronous_sgd", {"codec": "int8"}, 0.03),
        ("local_sgd", {"offload": True}, 1e-3),
        ("diloco", {"codec": "int8", "offload": True}, 0.03),
    ):
        model = make_wide_model().cuda()
        start = flatten(model)
        optimizer = make_sgd(model)
        with distributed(model, optimizer, program, **PROGRAMS[program] | settings):
            train(model, optimizer, range(STEPS), [rank])
        if rank == 0:
            expected = train_plainly(program, get_size(), 1, make_wide_model, make_sgd)
            assert (flatten(model) - expected).norm() < tolerance * (expected - start).norm(), (program, settings)
        assert_same_on_all(flatten(model))


def case_a_script_may_wait_for_its_gpu_though_another_rank_skips_a_layer_or_a_pass(folder):
    rank = join_nccl()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(6))).cuda()
    optimizer = make_sgd(model)
    with distributed(model, optimizer):
        for step in range(6):
            optimizer.zero_grad()
            if (step, rank) != (5, 1):
                used = model[:-1] if (step, rank) == (3, 1) else model
                used(torch.full((1, 1024), 1.0 + rank).cuda()).square().mean().backward()
            torch.cuda.synchronize()
            if step == 3:
                dist.barrier()
            optimizer.step()
    assert_same_on_all(flatten(model))


def case_a_step_in_a_cuda_graph_is_refused(folder):
    join_nccl()
    model = make_model().cuda()
    optimizer = make_optimizer(model)
    with distributed(model, optimizer, "local_sgd", period=2), pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
        with pytest.raises(QuorateError, match="would train each worker alone"):
            optimizer.step()


@pytest.mark.slow
def case_streaming_gives_what_it_gives_on_cpus(folder):
    join_nccl()
    for settings in ({}, {"codec": "int2", "overlap": 2, "lookahead": 1}, {"codec": "int8", "offload": True}):
        found = run_loop("cuda", "streaming_sgd", **settings)
        assert_close(found, run_loop("cpu", "streaming_sgd", **settings), settings, CODEC_TOLERANCE)
        assert_same_on_all(found)


def make_normalised_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 7), nn.BatchNorm1d(7), nn.Tanh(), nn.Linear(7, 7), nn.Linear(7, 1))


def stream_with_habits(place, steps=range(STEPS), state=None, **settings):
    """Stream in a script that reduces its loss, synchronises, skips a layer, and replaces a parameter's memory."""
    rank = dist.get_rank()
    model = make_normalised_model().to(place)
    optimizer = make_sgd(model)
    with distributed(model, optimizer, "streaming_sgd", fragments=2, **settings) as loop:
        if state is not None:
            loop.load_state_dict(state)
        for step in steps:
            optimizer.zero_grad()
            used = nn.Sequential(*model[:3], model[4]) if (step, rank) == (2, 1) else model
            loss = plain.compute_loss(used, plain.make_batch(step, [rank]).to(place))
            loss.backward()
            optimizer.step()
            dist.all_reduce(loss.detach().cuda())
            torch.cuda.synchronize()
            model[0].weight.data = model[0].weight.data.clone()
            if step == 3:
                torch.save([loop.state_dict(), optimizer.state_dict()], file := io.BytesIO())
                state = torch.load(io.BytesIO(file.getvalue()))[0]
    return torch.cat([flatten(model), model[1].running_var.cpu()]), state


@pytest.mark.slow
def case_fused_streams_give_what_they_give_on_cpus_and_resume(folder):
    join_nccl()
    for settings in (
        {"codec": "int2", "adaptive_rate": True},
        {"codec": "sparse_sign", "scatter": True},
        {"codec": "int4", "overlap": 2, "offload": True},
    ):
        with use_kernels():
            found, state = stream_with_habits("cuda", **settings)
            resumed, _ = stream_with_habits("cuda", range(4, STEPS), state, **settings)
        assert_close(found, stream_with_habits("cpu", **settings)[0], settings, CODEC_TOLERANCE)
        assert_close(resumed, found, settings, 0)
        assert_same_on_all(found)


def case_bfloat16_parameters_follow_those_in_float32(folder):
    join_nccl()
    for program, codec in (("synchronous_sgd", None), ("local_sgd", None), ("diloco", "int8")):
        found = run_loop("cuda", program, torch.bfloat16, codec=codec)
        assert_close(found, train_plainly(program, get_size()), program, 0.01)  # training moves them by up to 0.07
        assert_same_on_all(found)


def case_auto_ends_with_one_trained_model(folder):
    """Its choice depends on measured times."""
    join_nccl()
    for dtype in (torch.float32, torch.bfloat16):
        found = run_loop("cuda", "auto", dtype)
        assert_same_on_all(found)
        assert (found - flatten(make_model())).abs().max() > plain.LR


def train_with_scaler(model, optimizer, rank, overflowing_step=None):
    """Return the final scale. In the given step, the gradients of rank 1 are infinite."""
    scaler = torch.amp.GradScaler("cuda", init_scale=256.0)
    for step in range(STEPS):
        optimizer.zero_grad()
        with torch.autocast("cuda", dtype=torch.float16):
            loss = plain.compute_loss(model, plain.make_batch(step, [rank]).cuda())
        if step == overflowing_step and rank == 1:
            loss = loss * 1e9
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), plain.CLIP)
        scaler.step(optimizer)
        scaler.update()
    return scaler.get_scale()


def case_an_overflow_on_one_rank_is_skipped_as_with_ddp(folder):
    rank = join_nccl()
    expected = DistributedDataParallel(make_model().cuda())
    assert train_with_scaler(expected, make_optimizer(expected), rank, 4) == 128
    for fused in (None, True):
        model = make_model().cuda()
        optimizer = make_optimizer(model, fused=fused)
        with distributed(model, optimizer):
            assert train_with_scaler(model, optimizer, rank, 4) == 128
        assert_close(flatten(model), flatten(expected), f"{fused=}", 2e-4)


def case_local_steps_with_a_scaler_follow_those_in_float32(folder):
    rank = join_nccl()
    model = make_model().cuda()
    optimizer = make_optimizer(model, fused=True)
    with distributed(model, optimizer, "diloco", **PROGRAMS["diloco"]):
        train_with_scaler(model, optimizer, rank)
    assert_close(flatten(model), train_plainly("diloco", get_size()), "diloco", 1e-3)


def case_the_checkpoint_of_rank_0_resumes_on_other_gpus(folder):
    """It is loaded without `map_location`, so its tensors arrive on the GPU of rank 0."""
    rank = join_nccl()
    folder.mkdir(exist_ok=True)

    def create(seed):
        model = make_model(seed).insert(2, nn.BatchNorm1d(7)).cuda()
        return model, make_optimizer(model)

    for program, settings in (
        ("synchronous_sgd", {"codec": "power_sgd"}),
        ("diloco", {"period": 3, "codec": ["error_feedback", "int8"], "offload": True}),
    ):
        whole, optimizer = create(0)
        with rewinding(4), distributed(whole, optimizer, program, **settings) as loop:
            train(whole, optimizer, range(4), [rank])
            with loop.checkpoint():
                if rank == 0:
                    torch.save([whole.state_dict(), optimizer.state_dict()], folder / program)
            train(whole, optimizer, range(4, STEPS), [rank])
        model, optimizer = create(1)
        saved = torch.load(folder / program)
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        with distributed(model, optimizer, program, **settings):
            train(model, optimizer, range(4, STEPS), [rank])
        assert_close(model.state_dict(), whole.state_dict(), program, 0)


def case_split_batches_in_a_ddp_wrapper_equal_one_process(folder):
    join_nccl()
    model = DistributedDataParallel(make_model().cuda())
    optimizer = make_optimizer(model)
    samples = torch.cat([plain.make_batch(step, range(get_size())) for step in range(STEPS)])
    with distributed(model, optimizer):
        for batch in quorate.split_batches(DataLoader(samples, plain.BATCH * get_size())):
            optimizer.zero_grad()
            plain.compute_loss(model, batch.cuda()).backward()
            nn.utils.clip_grad_norm_(model.parameters(), plain.CLIP)
            optimizer.step()
    assert_close(flatten(model), train_plainly("synchronous_sgd", get_size()), "split_batches")


def case_sparse_unused_and_cpu_parameters_get_the_mean_gradient(folder):
    rank = join_nccl()
    size = get_size()
    sparse = nn.Embedding.from_pretrained(torch.zeros(size, 2), freeze=False, sparse=True).cuda()
    on_cpu = nn.Parameter(torch.zeros(size))
    of_rank_0 = nn.Parameter(torch.zeros(1).cuda())
    model = nn.ModuleList([sparse, nn.ParameterList([on_cpu, of_rank_0])])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with distributed(model, optimizer):
        loss = sparse(torch.tensor([rank]).cuda()).sum() + on_cpu[rank].cuda()
        if rank == 0:
            loss = loss + of_rank_0.sum()
        loss.backward()
        optimizer.step()
    assert_close(flatten(model), torch.full((3 * size + 1,), -1 / size), "one step")


@pytest.mark.slow
def case_the_example_learns_and_resumes(folder):
    join_nccl()
    folder.mkdir(exist_ok=True)
    train_example = runpy.run_path(str(ROOT / "examples" / "gpu/own_loop.py"))["train"]
    whole = train_example(folder / "whole.pt", epochs=2)
    train_example(folder / "parts.pt", epochs=1)
    resumed = train_example(folder / "parts.pt", epochs=2)
    assert_close(flatten(resumed), flatten(whole), "resumed", 0.1)  # ten steps of AdamW; all have rank 0's optimizer
    assert int(torch.load(folder / "parts.pt")["optimizer"]["state"][0]["step"]) == int(
        torch.load(folder / "whole.pt")["optimizer"]["state"][0]["step"]
    )
    pixels, labels = load_digits(return_X_y=True)
    predicted = whole(torch.tensor(pixels / 16, dtype=torch.float32).cuda()).argmax(1)
    assert (predicted.cpu().numpy() == labels).mean() > 0.7


def case_coded_gradients_leave_a_gpu_and_give_nearly_the_exact_steps(folder):
    join_nccl()
    rank = dist.get_rank()

    def run(place, **settings):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 200), nn.Tanh(), nn.Linear(200, 200), nn.Linear(200, 200), nn.Linear(200, 1))
        start = flatten(model)
        optimizer = make_sgd(model.to(place))
        with distributed(model, optimizer, **settings):
            train(model, optimizer, range(STEPS), [rank])
        assert_same_on_all(flatten(model))
        return flatten(model) - start

    exact = run("cuda")
    for bits, share in [(32, 1e-4), (2, 0.2)]:
        assert (run("cuda", bits=bits) - exact).norm() < share * exact.norm()


if __name__ == "__main__":
    run_cases(globals())
