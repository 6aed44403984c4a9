"""A run finds its base model again, and takes no other."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

import quorate
from quorate.core.errors import QuorateWarning, RecipeError, RunError
from quorate.engines.grpc.admission import recipe_problem
from quorate.engines.grpc.protocol import make_hello
from quorate.runs import run_folder
from quorate.runs.federation.agreement import base_model_fingerprints, fingerprints
from quorate.runs.federation.handshake import load_federated_training
from quorate.runs.recipe.recipe import load
from quorate.serving.language import model as serving
from quorate.tasks.language.rows import Held
from quorate.tasks.models.base_model import find_base_model
from quorate.tasks.models.identity import VARIABLE
from tests.tasks.language.models import tiny

pytestmark = pytest.mark.integration
transformers = pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")

RECIPE = """
workers = 1
task = {name = "language_model", file = "a.txt", model = "base", length = 16, lora = {r = 2}}
program = {name = "synchronous_sgd", steps = 1, batch = 2}
optimizer = {name = "adam", lr = 0.02}
diagnosis = {trials = 0.0}
"""


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A folder with a recipe, its base model and a run, which began in another working directory."""
    folder = tmp_path_factory.mktemp("trained") / "project"
    tiny(folder / "base", "llama")
    (folder / "a.txt").write_text("the quick brown fox " * 20)
    (folder / "recipe.toml").write_text(RECIPE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run_folder, "write_report", lambda *_: None)
        quorate.run(folder / "recipe.toml", data=folder, out=folder / "run")
    return folder.rename(folder.with_name("moved"))


@pytest.fixture
def project(trained, tmp_path):
    return Path(shutil.copytree(trained, tmp_path / "copy"))


def change_weight(folder):
    tensors = load_file(folder / "model.safetensors")
    tensors["model.norm.weight"][0] += 2**-20
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def change_vocabulary(folder):
    whole = json.loads((folder / "tokenizer.json").read_text())
    vocabulary = whole["model"]["vocab"]
    vocabulary["y"], vocabulary["z"] = vocabulary["z"], vocabulary["y"]
    (folder / "tokenizer.json").write_text(json.dumps(whole))


def identify(folder):
    return find_base_model(str(folder), folder, None, takes_images=False)[1]


def test_the_digest_depends_on_the_tensors_and_not_on_the_files(project):
    model = transformers.AutoModelForCausalLM.from_pretrained(project / "base").bfloat16()
    for name in ("half", "wide", "shards", "pickled"):
        shutil.copytree(project / "base", project / name, ignore=shutil.ignore_patterns("model.safetensors"))
    model.save_pretrained(project / "half")
    model.float().save_pretrained(project / "wide")
    model.save_pretrained(project / "shards", max_shard_size="5KB")
    torch.save(model.state_dict(), project / "pickled" / "pytorch_model.bin")
    assert len(list((project / "shards").glob("*.safetensors"))) > 2
    digests = {identify(project / name).weights for name in ("half", "wide", "shards", "pickled")}
    assert len(digests) == 1
    assert identify(project / "base").weights not in digests


@pytest.mark.parametrize(
    ("change", "text"), [(change_weight, "other weights"), (change_vocabulary, "another tokenizer")]
)
def test_a_run_that_was_moved_with_its_model_finds_it_and_takes_no_other(project, change, text):
    assert serving.load(project / "run").width == 16
    change(project / "base")
    for use in (serving.load, lambda run: serving.load_part(run, Held(range(1), True))):
        with pytest.raises(RunError, match=text) as error:
            use(project / "run")
        assert VARIABLE in error.value.hint
    run_folder.update(project / "run", {"status": "stopped"})
    with pytest.raises(RunError, match=text):
        quorate.resume(project / "run", data=project)


def test_a_variable_says_where_the_model_is_now(project, monkeypatch):
    (project / "base").rename(project / "other")
    with pytest.raises(RunError, match=r"is not in `.*base` any more"):
        serving.load(project / "run")
    monkeypatch.setenv(VARIABLE, str(project / "other"))
    assert serving.load(project / "run").width == 16
    monkeypatch.setenv(VARIABLE, str(project / "nowhere"))
    with pytest.raises(RunError, match="which is not a folder"):
        serving.load(project / "run")


def test_a_run_without_a_digest_is_used_with_a_note(project):
    run_folder.update(project / "run", {"base_model": None, "quorate": "0.3.0.dev0", "recipe_folder": str(project)})
    with pytest.warns(QuorateWarning, match="no digest of its base model"):
        assert serving.load(project / "run").width == 16


def test_adapters_are_continued_only_on_their_base_model(project):
    (project / "recipe.toml").write_text(RECIPE.replace("length", 'weights = "run", length'))
    load_federated_training(load(project / "recipe.toml"), project)
    change_weight(project / "base")
    with pytest.raises(RunError, match="were trained on other weights"):
        load_federated_training(load(project / "recipe.toml"), project)


def test_a_damaged_checkpoint_is_refused(project):
    (project / "base" / "model.safetensors").write_bytes(b"cut short")
    with pytest.raises(RecipeError, match="files are damaged"):
        identify(project / "base")


def test_the_stored_revision_is_loaded_after_the_hub_has_changed(project, monkeypatch):
    import huggingface_hub.constants

    repository, first, second = project / "hub" / "models--someone--base", "a" * 40, "b" * 40
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(project / "hub"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    for commit in (first, second):
        shutil.copytree(project / "base", repository / "snapshots" / commit)
    change_weight(repository / "snapshots" / second)
    change_vocabulary(repository / "snapshots" / second)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(first)
    (project / "recipe.toml").write_text(RECIPE.replace('"base"', '"someone/base"'))
    quorate.run(project / "recipe.toml", data=project, out=project / "of_hub")
    assert run_folder.read(project / "of_hub")["base_model"]["revision"] == first
    (repository / "refs" / "main").write_text(second)
    (norm,) = (each for name, each in serving.load(project / "of_hub").named_parameters() if "model.norm" in name)
    assert torch.equal(norm, torch.ones(16))


def admit(server, client, data):
    """Return why a server with a recipe refuses a client with another."""
    ours, theirs = (
        fingerprints(each) | base_model_fingerprints(load_federated_training(each, data).base_model)
        for each in (load(server), load(client))
    )
    assert recipe_problem(make_hello(fingerprints(load(client))), ours) is not None  # it sends no digest
    return recipe_problem(make_hello(theirs), ours)


@pytest.mark.slow
def test_a_site_needs_the_servers_model_in_a_folder_of_any_name(project):
    shutil.copytree(project / "base", project / "own")
    (project / "site.recipe").write_text(RECIPE.replace('"base"', '"own"'))
    recipes = project / "recipe.toml", project / "site.recipe"
    assert admit(*recipes, project) is None
    change_vocabulary(project / "own")
    assert "another tokenizer" in admit(*recipes, project)
    change_weight(project / "own")
    assert "other weights" in admit(*recipes, project)


SCRIPT = """
from pathlib import Path
import torch
from quorate.tasks import Data, Task

def build():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2).requires_grad_(False), torch.nn.Linear(2, 2))
    model[0].weight.fill_(float((Path(__file__).parent / "frozen.txt").read_text()))
    return model

def task():
    data = Data(torch.eye(2).repeat(4, 1), torch.arange(8) % 2)
    return Task(build, torch.nn.functional.cross_entropy, data, data)
"""


def test_the_frozen_parameters_of_a_script_are_compared_unless_the_run_has_them(tmp_path, without_reports):
    for name in ("server", "site"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "own.py").write_text(SCRIPT)
        (tmp_path / name / "frozen.txt").write_text("1")
        lines = [line for line in RECIPE.splitlines() if not line.startswith("task")]
        (tmp_path / name / "recipe.toml").write_text("\n".join([*lines, 'task = {name = "own.py:task"}']))
    recipes, run = (tmp_path / "server" / "recipe.toml", tmp_path / "site" / "recipe.toml"), tmp_path / "run"
    assert admit(*recipes, None) is None
    quorate.run(recipes[1], out=run)
    (tmp_path / "site" / "frozen.txt").write_text("2")
    assert "frozen parameters" in admit(*recipes, None)
    assert torch.equal(quorate.load(run).model[0].weight, torch.ones(2, 2))
    run_folder.update(run, {"status": "stopped"})
    with pytest.raises(RunError, match="frozen parameters"):
        quorate.resume(run)
