"""Pretrained language models in pipelines and with sharded parameters, against a plain loop of transformers and peft.

`QUORATE_ALL_CASES=1` adds the other architectures that the manual names, and real processes.
"""

import os
from functools import partial

import pytest
import tomli_w
import torch
from safetensors.torch import load_file

pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
pytest.importorskip("peft", reason="needs `pip install -e '.[pretrained]'`")

import quorate
from quorate.cli.inspect import check
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.cuts.at import at
from quorate.programs.pipeline import pipeline
from quorate.programs.schedules.zbv import zbv
from quorate.programs.sharded_sgd import sharded_sgd
from quorate.runs import run_folder
from quorate.tasks.language.pretrained import Lora, PretrainedModel
from quorate.tasks.language.rows import Cache, Held, Part
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining
from tests.conformance.architectures.comparison import LENGTH, TEXTS, make_task
from tests.conformance.architectures.tiny import save_tiny

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:fan_in_fan_out")]

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
KINDS = ("llama", "gpt2", "mistral", "qwen2", "qwen3", "gemma2", "gemma3_text", "phi3", "gpt_neox", "gptj", "opt")
CASES = [(kind, lora) for kind in KINDS for lora in (False, True)] if ALL_CASES else [("llama", False), ("gpt2", True)]
STEPS, SGD = 2, {"lr": 0.3, "momentum": 0.5, "weight_decay": 0.01}
PIPELINE = {"name": "pipeline", "batch": 8, "micro_batches": 2}  # each step takes all sequences
SHARDED = {"name": "sharded_sgd", "batch": "full", "shards": "parameters"}
PROGRAMS = [  # after the number of workers and of copies
    (3, 1, partial(pipeline, batch=8, micro_batches=2, cut=partial(at, units_before=(1, 2)))),
    (2, 1, partial(pipeline, batch=8, micro_batches=2, schedule=zbv)),  # one worker has both ends
    (2, 2, partial(sharded_sgd, batch="full", shards="parameters")),
    *([(2, 2, partial(sharded_sgd, batch="full", shards="gradients"))] if ALL_CASES else []),
]


def train_plainly(folder, adapters=None):
    """Return the trained parameters of a loop over all documents, by their names in a run.

    Args:
        adapters: Their initial values, by the same names.
    """
    import peft
    import transformers

    model, tokenizer = (
        each.from_pretrained(folder) for each in (transformers.AutoModelForCausalLM, transformers.AutoTokenizer)
    )
    if adapters is not None:
        targets = "all-linear" if model.config.model_type == "phi3" else None  # for which peft has no default
        config = peft.LoraConfig(r=2, lora_alpha=16, target_modules=targets, task_type="CAUSAL_LM")
        model = peft.get_peft_model(model, config)
    trained = {f"model.{name}": each for name, each in model.named_parameters() if each.requires_grad}
    for name, each in trained.items() if adapters is not None else ():
        each.data.copy_(adapters[name])
    documents = [torch.tensor([[*tokenizer(text)["input_ids"], tokenizer.eos_token_id]]) for text in TEXTS]
    optimizer, count = torch.optim.SGD(trained.values(), **SGD), sum(each.numel() - 1 for each in documents)
    for _ in range(STEPS):
        optimizer.zero_grad()
        sum(model(each, labels=each).loss * (each.numel() - 1) / count for each in documents).backward()
        optimizer.step()
    return {name: each.detach() for name, each in trained.items()}


def make_recipe(folder, data, program, lora=False, **tables):
    make_task(folder, data)  # writes the texts
    task = {"name": "language_model", "file": "texts.jsonl", "test_file": "texts.jsonl", "model": folder}
    task |= {"length": LENGTH, **({"lora": {"r": 2}} if lora else {})}
    tables |= {"optimizer": {"name": "sgd", **SGD}, "diagnosis": {"trials": 0}}
    return {"workers": 2, "task": task, "program": {"steps": STEPS, **program}, **tables}


def compare_run(kind, lora, program, data, **engine):
    """Compare the file of a run and the model that is loaded from it with a plain loop."""
    folder = save_tiny(data / "model", kind, tie_word_embeddings=True)
    run = quorate.run(make_recipe(folder, data, program, lora), data=data, out=data / "run", **engine).folder
    whole = run_folder.read_run_recipe(run).training(1, data).gradient.objective.model
    expected = train_plainly(folder, whole.state_dict() if lora else None)
    assert load_file(run / "parameters.safetensors").keys() == whole.state_dict().keys()
    loaded = dict(quorate.load(run).model.named_parameters())
    torch.testing.assert_close({name: loaded[name] for name in expected}, expected, rtol=0, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "lora"), CASES)
def test_a_divided_model_with_tied_embeddings_gets_the_parameters_of_a_plain_loop(kind, lora, tmp_path):
    folder = save_tiny(tmp_path / "model", kind, tie_word_embeddings=True)
    task = make_task(folder, tmp_path, lora=Lora(r=2) if lora else None)
    trainings = {copies: DividedTraining(task, iid, copies, Rand(1)) for copies in (1, 2)}
    expected = train_plainly(folder, trainings[1].build(trainings[1].units).state_dict() if lora else None)
    for workers, copies, program in PROGRAMS:
        given = {"training": trainings[copies], "exchange": Exchange(), "optimizer": Optimizer("sgd", SGD)}
        parts = Simulator(workers).run(partial(program, **given, steps=STEPS))
        views = [each for part in parts for each in part.layout.views(part.parameters).items()]
        found = {name.removeprefix("model."): view for name, view in views}
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


@pytest.mark.slow
def test_a_run_stores_the_adapters_only_and_can_be_loaded(tmp_path):
    compare_run("llama", True, SHARDED, tmp_path)


if ALL_CASES:

    @pytest.mark.processes
    @pytest.mark.parametrize("program", [PIPELINE, SHARDED], ids=["pipeline", "sharded"])
    @pytest.mark.parametrize(("kind", "lora"), [("llama", True), ("gpt2", False)])
    def test_real_processes_get_the_parameters_of_a_plain_loop(kind, lora, program, tmp_path):
        compare_run(kind, lora, program, tmp_path, workers=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "program", "tables", "problem", "hint"),
    [
        ("llama", {"name": "pipeline"}, {"mesh": {"within": 2}}, "tensor parallelism", "within = 1"),
        ("llama", {"name": "split_learning"}, {}, "split learning", "pipeline"),
        ("bloom", {"name": "pipeline"}, {}, "each document by itself", "states"),
        ("mixtral", {"name": "sharded_sgd", "shards": "gradients"}, {}, "mixture of experts", "states"),
        ("gemma4_text", {"name": "sharded_sgd", "shards": "parameters"}, {}, "than the hidden states", "states"),
    ],
)
def test_check_and_run_refuse_what_can_not_be_divided(kind, program, tables, problem, hint, tmp_path):
    recipe = make_recipe(save_tiny(tmp_path / "model", kind), tmp_path, program, **tables)
    (tmp_path / "recipe.toml").write_text(tomli_w.dumps(recipe))
    with pytest.raises(RecipeError, match=problem) as by_run:
        quorate.run(recipe, data=tmp_path, out=tmp_path / "run")
    with pytest.raises(RecipeError) as by_check:
        check(tmp_path / "recipe.toml", data=tmp_path)
    assert str(by_check.value) == str(by_run.value)
    assert hint in by_run.value.hint
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(("kind", "targets"), [("llama", ("q_proj", "embed_tokens", "lm_head")), ("nanochat", ())])
def test_machines_that_lack_layers_with_adapters_write_the_logits_of_the_whole_model(kind, targets, tmp_path):
    build = partial(PretrainedModel, save_tiny(tmp_path, kind), LENGTH, Lora(r=2, targets=targets))
    whole, tokens, parts = build().eval(), torch.arange(5), [Part(Cache(), 0, 5)]
    adapters = {name: each for name, each in whole.state_dict().items() if "lora_" in name}
    for each in adapters.values():
        each.normal_(0, 0.1, generator=torch.Generator().manual_seed(0))
    ends, blocks = build(Held(frozenset(), True)).eval(), build(Held(frozenset([0, 1]), False)).eval()
    build(Held(frozenset(), False))  # as `place` does; of nanochat, this has no parameters
    for each in (ends, blocks):
        each.load_state_dict(adapters, strict=False)
    found = ends.compute(blocks.compute(ends.compute(tokens, parts, 0, 0), parts, 0, 2), parts, 2)
    torch.testing.assert_close(found[0], whole.model(tokens[None]).logits[0, -1], rtol=0, atol=1e-4)
