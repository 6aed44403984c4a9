"""Simulations and federated clients on the emulated GPU, whose arithmetic is the CPU's: the results must be equal.

A new task fails here until it has settings in `TASKS`. `QUORATE_ALL_CASES=1` adds all programs, algorithms and models.
"""

import asyncio
import warnings
from contextlib import suppress
from importlib import import_module

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import quorate
from quorate.core import registry
from quorate.core.errors import QuorateError, QuorateWarning, RecipeError, RunError
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.federation.client import run_client
from tests import emulated_gpu
from tests.commands import stop_at
from tests.engines.federation_lab import create_identities
from tests.programs.gpu_programs import PROGRAMS, TEXT
from tests.programs.gpu_recipes import RUNS
from tests.runs.device_runs import ALL_CASES, FEDERATED, ROUNDS, SYNCHRONOUS, federate, make_recipe, simulate
from tests.runs.small_tasks import OWN_PROGRAMS, SCRIPT, TASKS
from tests.tasks.data_gate.task_files import SETTINGS, write_task_files
from tests.tasks.language.models import tiny
from tests.tasks.vertical.parties import write_tables

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    data = write_task_files(tmp_path_factory.mktemp("data"))
    (data / "gpu_script.py").write_text(SCRIPT)
    (data / "text.txt").write_text(TEXT)
    (data / "clicks.csv").write_text("label,site\n" + "".join(f"{n % 2},s{n % 3}\n" for n in range(60)))
    write_tables(data)
    return data


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 3)


@pytest.fixture(autouse=True)
def gpu(monkeypatch):
    emulated_gpu.install(monkeypatch)


def compare_simulations(recipe, tmp_path, **tolerances):
    """Simulate on both devices, and return the CPU's parameters."""
    expected, on_cpu = simulate(recipe, tmp_path / "cpu")
    found, on_gpu = simulate(recipe, tmp_path / "gpu", "cuda")
    assert (on_cpu, on_gpu >= 2) == (0, True)
    torch.testing.assert_close(found, expected, **(tolerances or {"rtol": 0, "atol": 0}))
    assert [run_folder.read(tmp_path / each)["device"] for each in ("cpu", "gpu")] == ["cpu", "cuda:0"]
    return expected


def test_every_task_is_covered():
    assert set(registry.names("task")) == TASKS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", TASKS)
def test_a_task_trains_in_the_simulator(name, folder, tmp_path):
    program = SYNCHRONOUS | OWN_PROGRAMS.get(name, {})
    compare_simulations(make_recipe(folder, task={"name": name, **TASKS[name]}, program=program), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", [each for each in TASKS if each not in OWN_PROGRAMS])
def test_a_task_trains_on_federated_clients(name, folder, identities, tmp_path):
    recipe = make_recipe(folder, task={"name": name, **TASKS[name]}, **FEDERATED)
    expected = compare_simulations(recipe, tmp_path) if ALL_CASES else simulate(recipe, tmp_path / "cpu")[0]
    settled = run_folder.read_run_recipe(tmp_path / "cpu")
    found, passes = federate(settled, tmp_path, identities, device="cuda")
    assert passes >= 4  # of two clients in two rounds
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", OWN_PROGRAMS)
def test_the_other_tasks_are_refused_in_federations_on_the_cpu_too(name, folder, tmp_path):
    with pytest.raises(RecipeError, match="is an embedding table"):
        simulate(make_recipe(folder, task={"name": name, **TASKS[name]}, **FEDERATED), tmp_path / "cpu")


FEATURES = {
    "scaffold": {"algorithm": {"name": "scaffold"}},
    "fed_prox": {"algorithm": {"name": "fed_prox"}, "optimizer": {"name": "adam", "lr": 0.01}},
    "secure aggregation": {"workers": 3, "privacy": {"secure_aggregation": True}, "program": ROUNDS | {"cohort": 3}},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FEATURES)
def test_clients_on_a_gpu_send_what_those_on_the_cpu_do(name, folder, identities, tmp_path):
    recipe = make_recipe(folder, **FEDERATED | FEATURES[name])
    expected = compare_simulations(recipe, tmp_path) if ALL_CASES else simulate(recipe, tmp_path / "cpu")[0]
    found, passes = federate(recipe, tmp_path, identities, device="cuda")
    assert passes >= 4
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", registry.names("algorithm") if ALL_CASES else ["fed_avg"])
def test_an_algorithm_and_its_baselines_are_simulated(name, folder, tmp_path):
    compare_simulations(make_recipe(folder, program=ROUNDS, algorithm={"name": name}), tmp_path)


def test_dp_sgd_clips_each_example_on_the_gpu(folder, tmp_path):
    privacy = {"example_clip_norm": 0.1, "example_noise_multiplier": 1.0}
    task = {"name": "table", **TASKS["table"], "hidden": 4}
    settled = make_recipe(folder, task=task, program=SYNCHRONOUS).training(2, folder).task.settled
    recipe = make_recipe(folder, task=task | settled, privacy=privacy, **FEDERATED)
    compare_simulations(recipe, tmp_path, rtol=1e-5, atol=1e-7)  # the emulation has a loop in place of `vmap`


@pytest.fixture(scope="module", params=["llama", "gpt2"] if ALL_CASES else ["llama"])
def pretrained(request, tmp_path_factory):
    """The folder of a tiny model; it is made before there is a GPU, for which libraries would load their kernels."""
    model = tiny(tmp_path_factory.mktemp("models") / request.param, request.param)
    with warnings.catch_warnings(action="ignore"), suppress(ImportError):
        import_module("bitsandbytes")
    return model


@pytest.mark.slow
def test_lora_trains_in_the_simulator_and_on_clients(pretrained, folder, identities, tmp_path):
    task = {"name": "language_model", **SETTINGS["language_model"][0], "lora": {"r": 2}}
    task["model"] = str(pretrained)
    drops = {"rtol": 1, "atol": 1} if pretrained.name == "gpt2" else {}  # each device draws its own dropout masks
    compare_simulations(make_recipe(folder, task=task, program=SYNCHRONOUS), tmp_path / "steps", **drops)
    recipe = make_recipe(folder, task=task, **FEDERATED)
    expected, _ = simulate(recipe, tmp_path / "cpu", "cuda" if pretrained.name == "gpt2" else "cpu")
    found, passes = federate(run_folder.read_run_recipe(tmp_path / "cpu"), tmp_path, identities, device="cuda")
    assert passes >= 4
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


_LEAVES = {"event": [{"at": 0.0001, "kind": "crash", "ranks": [2]}]}
OTHERS = (
    PROGRAMS
    | RUNS
    | {
        "synchronous_sgd, vectorised": {"simulator": {"batching": "vectorised", "check_aliasing": True}},
        "synchronous_sgd, poisoned": {"attack": {"name": "label_flip"}},
        "synchronous_sgd, diagnosed": {"diagnosis": {"pooled": True, "mixed": True, "trials": 100.0}},
        "synchronous_sgd, a worker leaves": {"workers": 3, "cluster": _LEAVES},
    }
)
_SAMPLE = ["local_sgd", "synchronous_sgd, poisoned"]


@pytest.mark.parametrize("name", OTHERS if ALL_CASES else _SAMPLE)
def test_a_program_is_stopped_and_resumed_on_the_gpu(name, folder, tmp_path):
    program = {"name": name.partition(",")[0], "steps": 4, "batch": 8} | OTHERS[name].get("program", {})
    recipe = make_recipe(folder, **OTHERS[name] | {"program": program, "record": {"checkpoint": 2, "evaluate": 1}})
    expected, _ = simulate(recipe, tmp_path / "cpu")
    with pytest.raises(KeyboardInterrupt):
        simulate(recipe, tmp_path / "gpu", "cuda", progress=stop_at(3))
    emulated_gpu.BACKWARD_PASSES.clear()
    runs.resume(tmp_path / "gpu")
    assert emulated_gpu.BACKWARD_PASSES
    assert "failed" not in run_folder.read(tmp_path / "gpu").get("diagnosis", {})
    torch.testing.assert_close(load_file(tmp_path / "gpu" / "parameters.safetensors"), expected)


def test_data_move_by_the_batch_and_a_client_keeps_its_one_model(folder):
    training = make_recipe(folder, program=SYNCHRONOUS).training(2, folder)
    model = training.gradient.objective.model
    training.move_to("cuda", model_only=True)
    assert training.gradient.objective.model is model
    assert all(each.is_cuda for each in (*model.parameters(), *training.train.take(torch.arange(2), training.rand)))
    assert all(each.is_cpu for each in (training.train.x, training.train.y, training.initial()))


def test_a_site_of_a_federation_does_not_take_its_device_from_the_recipe(folder, identities, tmp_path):
    recipe = make_recipe(folder, processes={"device": "cuda"}, **FEDERATED)
    with pytest.raises(RunError, match="each site of a federation chooses its own"):
        federate(recipe, tmp_path, identities)
    assert simulate(recipe, tmp_path / "simulated")[1] >= 4


def test_a_client_trains_with_its_own_number_of_threads(folder, identities, tmp_path, monkeypatch):
    seen, forward = set(), nn.ReLU.forward
    recipe, before = make_recipe(folder, **FEDERATED), torch.get_num_threads()
    monkeypatch.setattr(
        nn.ReLU, "forward", lambda own, x: (x.requires_grad and seen.add(torch.get_num_threads())) or forward(own, x)
    )
    try:
        assert federate(recipe, tmp_path, identities, threads=3)[1] == 0
    finally:
        torch.set_num_threads(before)
    assert seen == {3}


def test_the_users_own_training_function_says_that_it_chooses_the_device(tmp_path):
    def fit(model, samples):
        with torch.no_grad():
            model.weight += float(model(samples[0]).shape[1])
        return 1.0

    rows = torch.ones(8, 2), torch.arange(8) % 2
    task = quorate.own_training(lambda: nn.Linear(2, 2), fit, rows, rows, loss=nn.functional.cross_entropy)
    with pytest.warns(QuorateWarning, match="the device cuda:0 is not used"):
        quorate.run(task, simulate=2, rounds=1, device=torch.device("cuda"), out=tmp_path / "run")


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"program": SYNCHRONOUS}, "federated programs only"),
        (FEDERATED | {"privacy": {"example_clip_norm": 1.0}}, "DP-SGD"),
        (FEDERATED | {"task": {"name": "svm", **TASKS["svm"]}}, "has float64 tensors"),
    ],
)
def test_apples_gpu_is_refused_where_float64_is_needed(tables, reason, folder, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    with pytest.raises(QuorateError, match=reason):
        simulate(make_recipe(folder, **tables), tmp_path / "run", "mps")


@pytest.mark.parametrize(
    ("tolerance", "dropout", "options", "reason"),
    [
        (0.0, 0.0, {"device": "cuda"}, "tolerance = 0.01"),
        (0.0, 0.0, {"threads": 2}, "tolerance = 0.01"),
        (0.01, 0.5, {"device": "cuda"}, "uses random numbers"),
    ],
)
def test_a_client_refuses_audits_that_would_exclude_it(
    tolerance, dropout, options, reason, folder, identities, tmp_path
):
    task = {"name": "tiny_gpt", **TASKS["tiny_gpt"], "dropout": dropout}
    recipe = make_recipe(folder, task=task, program=ROUNDS | {"audits": 1, "tolerance": tolerance})
    with pytest.raises(RecipeError, match=reason):
        asyncio.run(
            run_client(ClientIdentity.load(identities.parent / "c0.json"), recipe, tmp_path, data=folder, **options)
        )
