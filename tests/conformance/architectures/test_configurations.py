"""Settings and files of a model that change what `transformers` computes."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.func import functional_call, grad, vmap

from quorate.core.errors import RecipeError
from quorate.tasks.language.generation import OneMachine, Sampling, generate_text
from quorate.tasks.language.pretrained import Lora, PretrainedModel
from tests.conformance.architectures.comparison import compare, generate, gradient, make_task, write
from tests.conformance.architectures.tiny import save_tiny

transformers = pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
pytest.importorskip("peft", reason="needs `pip install -e '.[pretrained]'`")
pytestmark = pytest.mark.integration
PROMPT = list(range(10, 18))


def load_both(folder, **generation):
    if generation:
        transformers.GenerationConfig(**{"eos_token_id": 0} | generation).save_pretrained(folder)
    return PretrainedModel(folder, 16, None).eval(), transformers.AutoModelForCausalLM.from_pretrained(folder)


@pytest.mark.slow
def test_the_loss_of_the_router_is_trained_but_is_not_in_the_test_loss(tmp_path):
    folder = save_tiny(tmp_path / "model", "mixtral", output_router_logits=True, router_aux_loss_coef=0.1)
    assert not compare(folder, tmp_path).is_packed
    model, reference = load_both(folder)
    tokens = torch.tensor([PROMPT])
    own = reference(tokens, labels=tokens)
    assert torch.isclose(model(torch.tensor([[-1 - PROMPT[0], *PROMPT[1:]]])).mean(), own.loss - 0.1 * own.aux_loss)
    assert "auxiliary loss" in model.path_note


def test_long_rope_switches_for_each_text_by_its_own_length(tmp_path):
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 8, "long_factor": [9.0] * 8}
    rope["original_max_position_embeddings"] = 12
    found = compare(
        save_tiny(tmp_path / "model", "phi3", rope_parameters=rope, original_max_position_embeddings=12), tmp_path
    )
    assert (found.is_packed, found.is_divisible) == (False, True)


def test_the_measurement_changes_neither_random_state_nor_modes(tmp_path):
    model = PretrainedModel(save_tiny(tmp_path, "gpt2"), 16, None).train()
    before = torch.get_rng_state()
    with torch.inference_mode(), torch.autocast("cpu", torch.bfloat16):
        assert model.path_note is None
    assert torch.equal(before, torch.get_rng_state())
    assert all(each.training for each in model.modules())


def test_a_leak_below_rounding_is_found(tmp_path):
    model = PretrainedModel(save_tiny(tmp_path, "llama"), 16, None)
    model.model.model.norm.register_forward_hook(lambda _, __, x: x + 1e-9 * x.cumsum(1))
    assert "influence each other" in model.path_note


def test_a_model_that_amplifies_rounding_is_still_packed(tmp_path):
    model = PretrainedModel(save_tiny(tmp_path, "gpt2"), 64, None)
    for block in model.model.transformer.h:  # a bias of all keys adds a large constant to the scores of a query
        block.attn.c_attn.bias.data[64:128] += 1e4
    assert model.path_note is None
    assert model.generation_notes == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:There is a performance drop")
@pytest.mark.parametrize("kind", ["llama", "mistral", "mixtral", "lfm2"])
def test_torch_func_gives_the_gradient_of_each_sequence(kind, tmp_path):
    task = make_task(save_tiny(tmp_path / "model", kind), tmp_path, lora=Lora(r=2, targets=("q_proj",)))
    model, x = task.model(), task.train.x
    assert (model.path_note is None) == (kind != "lfm2")
    expected = torch.stack([gradient(model.forward_plain(each[None]).sum(), model) for each in x])
    trained = {name: each.detach() for name, each in model.named_parameters() if each.requires_grad}

    def of_one(row):
        found = grad(lambda parameters: functional_call(model, parameters, (row[None],)).sum())(trained)
        return torch.cat([each.flatten() for each in found.values()])

    found = vmap(of_one)(x) if kind == "llama" else torch.stack([of_one(each) for each in x])
    assert (found - expected).norm() < 1e-4 * expected.norm()


def test_an_encoder_is_refused_with_the_setting_that_makes_it_causal(tmp_path):
    model = PretrainedModel(save_tiny(tmp_path, "bert", is_decoder=False), 16, None)
    with pytest.raises(RecipeError, match=r"(?s)not causal.*is_decoder"):
        model(torch.tensor([[-5, 6, 7]]))


def test_weights_that_the_files_lack_are_not_silently_random(tmp_path):
    folder, file = save_tiny(tmp_path, "llama"), tmp_path / "model.safetensors"
    save_file({name: each.clone() for name, each in load_file(file).items() if "lm_head" not in name}, file)
    with pytest.raises(RecipeError, match="lacks 1 weights"):
        PretrainedModel(folder, 16, None)(torch.tensor([[-5, 6, 7]]))
    with pytest.raises(RecipeError, match="stay random"):
        PretrainedModel(folder, 16, Lora())(torch.tensor([[-5, 6, 7]]))


def test_greedy_texts_follow_the_generation_config(tmp_path):
    folder = save_tiny(tmp_path, "gpt2")
    model, reference = load_both(folder)
    usual = generate(reference, PROMPT)
    for settings in (
        {"repetition_penalty": 3.0},
        {"no_repeat_ngram_size": 1},
        {"suppress_tokens": usual[:1]},
        {"begin_suppress_tokens": usual[:1]},
        {"bad_words_ids": [usual[:2]]},
        {"sequence_bias": [[[50], 9.0]]},
        {"forced_eos_token_id": 0},
        {"eos_token_id": [0, usual[2]]},
        {"eos_token_id": [0, usual[0]], "min_new_tokens": 3},
    ):
        model.generation_config = reference.generation_config = transformers.GenerationConfig(**settings)
        if "eos_token_id" in settings:
            model, reference = load_both(folder, **settings)  # the end tokens are read with the model
        assert write(model, OneMachine(model), [PROMPT])[0] == generate(reference, PROMPT) != usual, settings


def test_a_second_end_token_stops_a_text_and_unused_settings_are_named(tmp_path):
    folder = save_tiny(tmp_path, "llama")
    first = generate(load_both(folder)[1], PROMPT)[0]
    model, _ = load_both(folder, eos_token_id=[0, first], do_sample=True, top_k=20)
    assert list(generate_text(model, PROMPT, Sampling(temperature=0))) == [("", 1, "stop")]
    assert model.generation_notes == ["ignored settings of the model's generation_config: top_k = 20"]


def test_prompt_within_the_context_length_is_not_truncated(tmp_path):
    model, reference = load_both(save_tiny(tmp_path, "llama", max_position_embeddings=24))
    assert write(model, OneMachine(model), [PROMPT * 2], 30)[0][:8] == generate(reference, PROMPT * 2, 8)


def test_an_export_has_the_dtype_of_its_base_and_the_limit_of_its_tokenizer(tmp_path):
    folder = Path(save_tiny(tmp_path / "base", "llama", torch.bfloat16, tie_word_embeddings=True))
    model, out = PretrainedModel(str(folder), 16, None), tmp_path / "out"
    model.save_pretrained(out)
    base, exported = (load_file(each / "model.safetensors") for each in (folder, out))
    torch.testing.assert_close(exported, base, rtol=0, atol=0)
    assert json.loads((out / "config.json").read_text())["dtype"] == "bfloat16"
    assert transformers.AutoTokenizer.from_pretrained(out).model_max_length == 128
    assert "rounded to bfloat16" in model.export_note
    assert {each.dtype for each in model.parameters()} == {torch.float32}
