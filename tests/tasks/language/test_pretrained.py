import warnings
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file

import quorate
from quorate.core.errors import QuorateWarning, RecipeError, RunError
from quorate.runs import final_model
from quorate.tasks.language.pretrained import Lora, PretrainedModel
from quorate.tasks.language.rows import Cache, Part
from quorate.tasks.language.tokens import Piece
from tests.tasks.language.models import tiny
from tests.tasks.language.packed_pieces import pack_documents

RECIPE = {
    "workers": 2,
    "program": {"name": "synchronous_sgd", "steps": 3, "batch": 4},
    "optimizer": {"name": "adam", "lr": 0.01},
}


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_packing_does_not_change_the_loss_of_a_document(tmp_path, kind):
    model = PretrainedModel(str(tiny(tmp_path, kind)), 16, None).eval()
    documents = [model.tokens.encode(text) for text in ("hello there", "you")]
    found = pack_documents([[Piece(each, True)] for each in documents], 16, model.tokens.end)
    together = model(found.x)[0][found.y[0] > 0]
    alone = []
    for each in documents:
        logits = model.model(torch.tensor([each])).logits[0, :-1]
        alone.append(torch.nn.functional.cross_entropy(logits, torch.tensor(each[1:]), reduction="none"))
    assert torch.allclose(together, torch.cat(alone), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("a", ["trained", "frozen"])
def test_only_adapters_are_trained_stored_and_exported(tmp_path, a):
    folder = tiny(tmp_path / "model")
    (tmp_path / "a.txt").write_text("the quick brown fox " * 20)
    task = {"name": "language_model", "file": "a.txt", "length": 16, "model": str(folder), "lora": {"r": 2, "a": a}}
    run = quorate.run(RECIPE | {"task": task}, data=tmp_path, out=tmp_path / "run")
    held = load_file(tmp_path / "run" / "parameters.safetensors")
    assert {name.split(".")[-3] for name in held} == {"lora_A", "lora_B"}
    final = final_model.load(tmp_path / "run")
    import peft
    import transformers

    where = final_model.to_pretrained(final, tmp_path / "adapter")
    base = transformers.AutoModelForCausalLM.from_pretrained(folder)
    loaded, tokens = peft.PeftModel.from_pretrained(base, where).eval(), torch.tensor([[5, 6, 7]])
    own = final.module.compute(tokens[0], [Part(Cache(), 0, 3)])[0]
    assert torch.allclose(loaded(tokens).logits[0, -1], own, atol=1e-5)
    assert not torch.allclose(final.module.model.get_base_model()(tokens).logits, torch.zeros(1))
    assert run.result["metrics"]["perplexity"] > 1


@pytest.mark.integration
def test_adapters_are_not_exported_without_the_layers_that_were_trained_with_them(tmp_path):
    folder = tiny(tmp_path / "model")
    (tmp_path / "a.txt").write_text("the quick brown fox " * 20)
    task = {"name": "language_model", "file": "a.txt", "length": 16, "model": str(folder), "lora": {"r": 2}}
    quorate.run(RECIPE | {"task": task, "unfreeze": {"*.h.1.mlp": 1}}, data=tmp_path, out=tmp_path / "run")
    final = final_model.load_for_inputs(tmp_path / "run")
    exported = load_file(final_model.to_safetensors(final, tmp_path / "model.safetensors"))
    torch.testing.assert_close(exported, load_file(tmp_path / "run" / "parameters.safetensors"), rtol=0, atol=0)
    with pytest.raises(RunError, match=r"only adapters, but .* trains `.*h\.1\.mlp\.c_fc\.weight`"):
        final_model.to_pretrained(final, tmp_path / "adapter")
    further = final._replace(task=replace(final.task, unfreeze={}, weights=tmp_path / "run"))
    with pytest.raises(RunError, match="`weights` replaces"):
        final_model.to_pretrained(further, tmp_path / "adapter")
    assert not (tmp_path / "adapter").exists()


@pytest.mark.integration
def test_adapters_of_embeddings_are_exported_without_the_embeddings(tmp_path):
    model = PretrainedModel(str(tiny(tmp_path / "base", "llama")), 16, Lora(r=2, targets=("embed_tokens",)))
    model.save_pretrained(tmp_path / "adapters")
    names = load_file(tmp_path / "adapters" / "adapter_model.safetensors")
    assert {name.split(".")[-1] for name in names} == {"lora_embedding_A", "lora_embedding_B"}


@pytest.mark.integration
def test_layers_without_the_name_of_a_target_are_refused_with_the_names_that_fit(tmp_path):
    with pytest.raises(RecipeError) as error:
        PretrainedModel(str(tiny(tmp_path)), 16, Lora(targets=("q",)))
    assert "c_attn" in error.value.hint


def test_sequences_longer_than_the_model_sees_are_refused(tmp_path):
    with pytest.raises(RecipeError, match="context of 64 tokens"):
        PretrainedModel(str(tiny(tmp_path)), 100, None)


@pytest.mark.integration
def test_adapter_folder_supports_generation_but_not_training(tmp_path):
    PretrainedModel(str(tiny(tmp_path / "base")), 16, Lora(r=2)).save_pretrained(tmp_path / "adapters")
    name, refusal = str(tmp_path / "adapters"), "holds adapters for `.*base`"
    with pytest.raises(RecipeError, match=refusal):
        PretrainedModel(name, 16, None)
    model = PretrainedModel(name, 16, Lora(r=2)).eval()  # as a run of version 0.3 loads it
    assert model.compute(torch.tensor([5, 6, 7]), [Part(Cache(), 0, 3)]).isfinite().all()
    with pytest.raises(RecipeError, match=refusal):
        model(torch.tensor([[-6, 6, 7]]))


@pytest.mark.integration
def test_a_run_begins_without_a_pass_over_many_sequences(tmp_path, monkeypatch):
    sizes, forward = [], PretrainedModel.forward
    monkeypatch.setattr(PretrainedModel, "forward", lambda model, x: sizes.append(len(x)) or forward(model, x))
    (tmp_path / "a.txt").write_text("the quick brown fox " * 40)
    model = str(tiny(tmp_path / "model", "llama"))  # it has buffers
    task = {"name": "language_model", "file": "a.txt", "length": 4, "model": model, "test": 0.01}
    quorate.run(RECIPE | {"task": task, "workers": 1}, data=tmp_path, out=tmp_path / "run")
    assert sizes[0] == 2


@pytest.mark.integration
def test_a_checkpoint_that_lacks_weights_is_refused_unless_the_run_is_stored(tmp_path):
    folder = tiny(tmp_path / "model", "llama")
    weights = load_file(folder / "model.safetensors")
    del weights["model.norm.weight"]
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    with pytest.raises(RecipeError, match="lacks 1 weights"):
        _ = PretrainedModel(str(folder), 8, None)._path
    with pytest.warns(QuorateWarning, match="initialized randomly"):
        assert PretrainedModel(str(folder), 8, None, allows_partial_load=True)._path


@pytest.mark.slow
def test_an_encoder_decoder_is_refused_until_its_decoder_is_saved_alone(tmp_path):
    transformers = pytest.importorskip("transformers")
    folder = str(tiny(tmp_path / "bart"))
    sizes = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16}
    config = transformers.BartConfig(vocab_size=300, max_position_embeddings=32, **sizes)
    transformers.BartForConditionalGeneration(config).save_pretrained(folder)
    with pytest.raises(RecipeError, match="is an encoder-decoder"):
        _ = PretrainedModel(folder, 8, None)._path
    with warnings.catch_warnings(action="ignore"):  # of the decoder's embeddings, which only the encoder has stored
        assert PretrainedModel(folder, 8, None, allows_partial_load=True)._path
        transformers.AutoModelForCausalLM.from_pretrained(folder).save_pretrained(tmp_path / "decoder")
    transformers.AutoTokenizer.from_pretrained(folder).save_pretrained(tmp_path / "decoder")
    assert PretrainedModel(str(tmp_path / "decoder"), 8, None)._path
