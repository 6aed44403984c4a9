"""Runs give the parameters of a plain PyTorch loop on the workers' batches together.

`QUORATE_ALL_CASES=1` runs all combinations of models, optimizers, accumulation and workers in place of a sample.
"""

import itertools
import os
import random
from functools import partial

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError
from quorate.runs.recipe.given import build_recipe
from tests.conformance.training import parameter_models as models
from tests.forked import as_torchrun
from tests.runs.check_lines import summary

pytestmark = pytest.mark.integration

STEPS, BATCH = 8, 2
ADAMW = {"name": "AdamW", "lr": 0.02, "weight_decay": 0.1}
OPTIMIZERS = {
    "sgd": {"name": "SGD", "lr": 0.05, "weight_decay": 0.1},
    "momentum": {"name": "SGD", "lr": 0.05, "momentum": 0.9, "dampening": 0.3, "weight_decay": 0.1},
    "adamw": ADAMW,
    "clipped": ADAMW | {"clip_norm": 0.5},
    "nadam": {"name": "NAdam", "lr": 0.02, "weight_decay": 0.1},
    "rprop": {"name": "Rprop"},
    "adafactor": {"name": "Adafactor", "weight_decay": 0.1},
    "one_cycle": {"name": f"{models.__name__}:one_cycle", "clip_norm": 0.5},
    "warm_cosine": {"name": f"{models.__name__}:warm_cosine"},
    "by_epoch": {"name": f"{models.__name__}:warm_cosine", "scheduler_interval": 3},
    "by_lambda": {"name": f"{models.__name__}:by_lambda"},
    "tensor_lr": {"name": f"{models.__name__}:tensor_lr"},
    "hand_written": {"name": f"{models.__name__}:hand_written"},
}
MODELS = [
    models.Experts,
    models.Unused,
    models.NegativeZero,
    models.TiedAndFrozen,
    models.Strided,
    models.WeightNorm,
    models.Embedded,
    models.Recurrent,
    models.Hooked,
    models.Checkpointed,
]


def build(kind, dtype=torch.float64):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return kind() if dtype is None else kind().to(dtype)


def task_of(kind, dtype=torch.float64):
    data = quorate.Data(*models.samples(dtype or torch.float32))
    return quorate.Task(partial(build, kind, dtype), models.loss, data, data)


def make_optimizer(model, table):
    settings = {key: value for key, value in table.items() if key not in ("name", "clip_norm", "scheduler_interval")}
    if ":" in table["name"]:
        return getattr(models, table["name"].partition(":")[2])(model)
    return getattr(torch.optim, table["name"])(model.parameters(), **settings), None


def plain_loop(task, table, batches, reset_every=None):
    model = task.model()
    optimizer, scheduler = make_optimizer(model, table)
    first_state = {key: {name: each.clone() for name, each in held.items()} for key, held in optimizer.state.items()}
    for step, batch in enumerate(batches):
        if reset_every and step % reset_every == 0:
            optimizer.state.clear()
            for key, held in first_state.items():
                optimizer.state[key] = {name: each.clone() for name, each in held.items()}
        optimizer.zero_grad()
        models.loss(model(task.train.x[batch]), task.train.y[batch]).backward()
        if "clip_norm" in table:
            nn.utils.clip_grad_norm_(model.parameters(), table["clip_norm"])
        optimizer.step()
        if scheduler is not None and (step + 1) % table.get("scheduler_interval", 1) == 0:
            scheduler.step()
    return model.state_dict()


def simulate(task, folder, workers, optimizer, program, **tables):
    return quorate.simulate(
        task, workers, out=folder / "run", optimizer=optimizer, program=program, diagnosis={"trials": 0.0}, **tables
    )


def batches_of(task, workers):
    training = build_recipe(task, {}).training(workers, None)
    return [torch.cat([training.batch(rank, step, BATCH).indices for rank in range(workers)]) for step in range(STEPS)]


def compare(task, folder, workers=1, optimizer=ADAMW, program=None, tolerance=1e-9, **tables):
    program = {"name": "synchronous_sgd", "steps": STEPS, "batch": BATCH} | (program or {})
    run = simulate(task, folder, workers, optimizer, program, **tables)
    expected = plain_loop(task, optimizer, batches_of(task, workers))
    torch.testing.assert_close(run.model.state_dict(), expected, rtol=tolerance, atol=tolerance)


def combinations():
    every = list(itertools.product(MODELS, OPTIMIZERS, (1, 2), (1, 3)))
    if os.environ.get("QUORATE_ALL_CASES"):
        return every
    choose = random.Random(0).choice
    of_experts = [(models.Experts, name, choose((1, 2)), choose((1, 3))) for name in OPTIMIZERS]
    return of_experts + [(kind, choose(("adamw", "warm_cosine")), 1, 3) for kind in MODELS[1:]]


def test_the_rare_expert_is_unused_in_some_steps():
    x = models.samples()[0]
    for workers in (1, 3):
        used = [bool(x[batch, 0].any()) for batch in batches_of(task_of(models.Experts), workers)]
        assert False in used[used.index(True) :]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "optimizer", "accumulate", "workers"), combinations())
def test_a_run_equals_the_plain_loop(kind, optimizer, accumulate, workers, tmp_path):
    compare(task_of(kind), tmp_path, workers, OPTIMIZERS[optimizer], training={"accumulate": accumulate})


@pytest.mark.parametrize(
    ("workers", "program"),
    [
        (3, {"name": "sharded_sgd", "shards": "states"}),
        (3, {"name": "parameter_server", "servers": 2, "colocated": True, "staleness": 0}),
        (1, {"name": "local_sgd"}),
    ],
    ids=lambda value: value["name"] if isinstance(value, dict) else value,
)
def test_other_programs_skip_parameters_without_a_gradient(workers, program, tmp_path):
    compare(task_of(models.Experts), tmp_path, workers, program=program)


@pytest.mark.parametrize(
    ("kind", "dtype", "tolerance"),
    [
        (models.Experts, torch.float32, 1e-5),
        (models.Experts, torch.bfloat16, 1e-2),
        (models.Experts, torch.float16, 1e-3),
        (models.Complex, None, 1e-5),
    ],
)
def test_a_model_keeps_its_dtype(kind, dtype, tolerance, tmp_path):
    compare(task_of(kind, dtype), tmp_path, 1, OPTIMIZERS["momentum"], tolerance=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "workers"),
    [(models.Constrained, 1), (models.Constrained, 3), (models.SpectralNorm, 1), (models.SpectralNorm, 3)],
)
@pytest.mark.usefixtures("shared_tensors")  # the checker forbids the very write that is tested
def test_forward_may_change_parameters_and_buffers(kind, workers, tmp_path):
    task = task_of(kind)
    program = {"name": "synchronous_sgd", "steps": STEPS, "batch": BATCH}
    found, expected = simulate(task, tmp_path, workers, ADAMW, program).model, task.model()
    expected.load_state_dict(plain_loop(task, ADAMW, batches_of(task, workers)))
    torch.testing.assert_close(found.eval()(task.test.x), expected.eval()(task.test.x), rtol=1e-5, atol=1e-5)


def test_sparse_gradients_give_the_same_model(tmp_path):
    task = task_of(partial(models.Embedded, sparse=True))
    compare(task, tmp_path, 3, {"name": "SGD", "lr": 0.05, "momentum": 0.9})


def test_an_embedding_with_max_norm_is_right_or_refused(tmp_path):
    task = task_of(partial(models.Embedded, max_norm=1.0))
    program = {"name": "synchronous_sgd", "steps": STEPS, "batch": BATCH}
    found, expected = simulate(task, tmp_path / "one", 1, {"name": "SGD", "lr": 0.1}, program).model, task.model()
    expected.load_state_dict(plain_loop(task, {"name": "SGD", "lr": 0.1}, batches_of(task, 1)))
    torch.testing.assert_close(found(task.test.x), expected(task.test.x), rtol=1e-5, atol=1e-5)
    with pytest.raises(QuorateError, match="`table` has `max_norm`"):
        simulate(task, tmp_path, 3, ADAMW, program)


def test_a_lazy_module_is_initialized(tmp_path):
    program = {"name": "synchronous_sgd", "steps": STEPS, "batch": "full"}
    task = task_of(models.Lazy)
    runs = [simulate(task, tmp_path / str(workers), workers, ADAMW, program) for workers in (1, 3)]
    assert runs[0].model.body.weight.shape == (models.WIDTH, models.WIDTH)
    torch.testing.assert_close(runs[0].parameters, runs[1].parameters)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "tables"),
    [
        ({"name": "synchronous_sgd"}, {"codec": [{"name": "error_feedback", "decay": 0}, {"name": "sign"}]}),
        ({"name": "synchronous_sgd"}, {"aggregator": {"name": "median", "f": 1}}),
        (
            {"name": "parameter_server"},
            {"codec": [{"name": "error_feedback", "decay": 0}, {"name": "top_k", "ratio": 0.3}]},
        ),
        ({"name": "sharded_sgd", "shards": "states"}, {"codec": [{"name": "int8"}]}),
        ({"name": "local_sgd"}, {}),
        ({"name": "coded_sgd"}, {"code": {"name": "cyclic", "s": 0}}),
        ({"name": "volunteers", "micro_batch": 1}, {}),
        ({"name": "gossip"}, {}),
        ({"name": "federated", "rounds": 2, "cohort": 2}, {}),
        ({"name": "federated", "rounds": 2, "cohort": 2}, {"algorithm": {"name": "fed_prox"}}),
    ],
    ids=str,
)
def test_a_parameter_that_is_never_used_stays(program, tables, tmp_path):
    task, length = task_of(models.Unused), {} if "rounds" in program else {"steps": STEPS}
    found = simulate(task, tmp_path, 3, ADAMW, {"batch": BATCH, **length, **program}, **tables).model
    torch.testing.assert_close(found.old.weight, task.model().old.weight, rtol=1e-12, atol=0)
    assert not torch.equal(found.head.weight, task.model().head.weight)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["sgd", "adamw", "one_cycle", "by_epoch", "by_lambda"])
def test_a_clients_scheduler_continues_in_each_round(optimizer, tmp_path):
    """All clients have the same samples, so it does not matter which one is selected."""
    x, y = models.samples()
    data = quorate.Data(x[:1].repeat(6, 1), y[:1].repeat(6, 1))
    task = quorate.Task(partial(build, models.Experts), models.loss, data, data)
    program = {"name": "federated", "rounds": 4, "cohort": 1, "batch": 1}
    run = simulate(task, tmp_path, 3, OPTIMIZERS[optimizer], program)
    expected = plain_loop(task, OPTIMIZERS[optimizer], [[0]] * 8, reset_every=2)
    torch.testing.assert_close(run.model.state_dict(), expected, rtol=1e-9, atol=1e-9)


def test_check_refuses_what_a_run_would():
    optimizer = {"name": f"{models.__name__}:on_plateau"}
    with pytest.raises(QuorateError, match="depends on a metric"):
        summary(build_recipe(task_of(models.Plain), {"optimizer": optimizer}), None)


def test_a_scheduler_that_needs_a_measure_is_refused(tmp_path):
    optimizer = {"name": f"{models.__name__}:on_plateau", "scheduler_interval": 1000}
    with pytest.raises(QuorateError, match=r"`ReduceLROnPlateau\.step` needs an argument"):
        compare(task_of(models.Plain), tmp_path, optimizer=optimizer)


class Blocks(nn.Sequential):
    def __init__(self):
        first = nn.Linear(models.WIDTH, models.WIDTH)
        first.old = nn.Parameter(torch.ones(3))
        super().__init__(first, *(nn.Linear(models.WIDTH, size) for size in (models.WIDTH, models.WIDTH, 1)))


def test_a_divided_model_skips_parameters_without_a_gradient(tmp_path):
    compare(task_of(Blocks), tmp_path, 3, program={"name": "sharded_sgd", "shards": "parameters"})


def test_workers_with_complex_parameters_skip_those_without_a_gradient(tmp_path):
    compare(task_of(models.Complex, None), tmp_path, 3, tolerance=1e-5)


@pytest.mark.processes
def test_own_loops_skip_parameters_that_no_process_has_used(tmp_path):
    assert as_torchrun("tests.conformance.training.unused_program", 2, tmp_path).count("passed") == 2


def experts():
    return task_of(models.Experts)


@pytest.mark.processes
def test_real_workers_skip_parameters_that_none_has_used(tmp_path):
    program = {"name": "synchronous_sgd", "steps": STEPS, "batch": BATCH}
    run = quorate.run(experts, workers=2, out=tmp_path, optimizer=ADAMW, program=program, diagnosis={"trials": 0.0})
    expected = plain_loop(experts(), ADAMW, batches_of(experts(), 2))
    torch.testing.assert_close(run.model.state_dict(), expected, rtol=1e-9, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["nadam", "momentum", "one_cycle", "hand_written"])
def test_a_resumed_run_equals_the_plain_loop(optimizer, tmp_path):
    def stop(step, measures):
        if step == 5:
            raise KeyboardInterrupt

    program, record = {"name": "synchronous_sgd", "steps": STEPS, "batch": BATCH}, {"checkpoint": 2, "evaluate": 1}
    with pytest.raises(KeyboardInterrupt):
        simulate(experts, tmp_path, 3, OPTIMIZERS[optimizer], program, record=record, on_evaluation=stop)
    expected = plain_loop(experts(), OPTIMIZERS[optimizer], batches_of(experts(), 3))
    torch.testing.assert_close(quorate.resume(tmp_path / "run").model.state_dict(), expected, rtol=1e-9, atol=1e-9)
