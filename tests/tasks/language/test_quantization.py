"""Pretrained models with adapters on stored and quantised weights, against `peft` and `bitsandbytes`."""

import pytest
import torch

import quorate
from quorate.core.errors import RecipeError
from quorate.runs import final_model
from quorate.serving.language import model as served
from quorate.tasks.language.quantization import NormalFloat4
from quorate.tasks.language.rows import Cache, Held, Part
from quorate.tasks.language_model import language_model
from quorate.tasks.models.frozen_weights import FrozenWeight
from tests import emulated_gpu
from tests.tasks.language.models import tiny


def test_quantize_needs_adapters(tmp_path):
    with pytest.raises(RecipeError, match="without adapters all weights are trained"):
        language_model(file="a.txt", data=tmp_path, quantize="nf4")


@pytest.mark.integration
def test_any_range_is_decoded_into_a_buffer_with_the_bits_of_bitsandbytes():
    library = pytest.importorskip("bitsandbytes.functional", reason="needs `pip install -e '.[quantization]'`")
    values = torch.randn(600_000, generator=torch.Generator().manual_seed(0))
    expected = library.dequantize_4bit(*library.quantize_4bit(values, blocksize=64, quant_type="nf4")).flatten()
    encoded = NormalFloat4.encode(values)
    for begin, end in [(0, 600_000), (64, 599_999), (3, 300_000), (128, 130), (64, 64)]:
        assert torch.equal(encoded.decode(begin, end, torch.empty(end - begin)), expected[begin:end])


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "quantize"), [("llama", "none"), ("llama", "nf4"), ("gpt2", "nf4")])
def test_a_stored_run_computes_what_the_libraries_do_with_its_exported_adapters(tmp_path, kind, quantize):
    base = tiny(tmp_path / "base", kind)
    pytest.importorskip("bitsandbytes", reason="needs `pip install -e '.[quantization]'`")
    import peft
    import transformers

    transformers.AutoModelForCausalLM.from_pretrained(base).bfloat16().save_pretrained(base)
    (tmp_path / "a.txt").write_text("the quick brown fox " * 8)
    task = {"name": "language_model", "file": "a.txt", "length": 16, "model": str(base), "quantize": quantize}
    recipe = {
        "workers": 1,
        "task": task | {"lora": {"r": 2}},
        "program": {"name": "synchronous_sgd", "steps": 2, "batch": 2},
        "optimizer": {"name": "adam", "lr": 0.1},
        "training": {"checkpoint_activations": True},
        "diagnosis": {"trials": 0},
    }
    run = quorate.run(recipe, data=tmp_path, out=tmp_path / "run").folder
    final = final_model.load(run)
    ours, adapters = final.module, final_model.to_pretrained(final, tmp_path / "adapters")
    assert all(isinstance(each, FrozenWeight) or each.requires_grad or each.dim() == 1 for each in ours.parameters())
    assert (ours.export_note is None) == (quantize == "none")

    four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    options = {} if quantize == "none" else {"quantization_config": four_bits, "device_map": "cpu"}
    theirs = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32, **options)
    theirs = peft.PeftModel.from_pretrained(theirs, adapters, is_trainable=True).eval()
    for each in theirs.modules():
        each.support_avx512bf16_for_cpu = False  # with it, bitsandbytes evaluates in bfloat16, and without gradients
    tokens = torch.arange(2, 19)[None]
    losses = ours(tokens).mean(), theirs(tokens, labels=tokens).loss
    torch.testing.assert_close(*losses)
    trained = ([each for each in model.parameters() if each.requires_grad] for model in (ours, theirs))
    torch.testing.assert_close(*map(torch.autograd.grad, losses, trained))

    ends, blocks = (served.load_part(run, Held(*each)) for each in [(frozenset(), True), (frozenset({0, 1}), False)])
    parts = [Part(Cache(), 0, tokens.shape[1])]
    with torch.inference_mode():
        divided = ends.compute(blocks.compute(ends.compute(tokens[0], parts, 0, 0), parts, 0, 2), parts, 2)
        torch.testing.assert_close(divided, theirs(tokens).logits[:, -1])
    with pytest.MonkeyPatch.context() as patch:
        emulated_gpu.install(patch)
        loss = ours.to("cuda")(tokens.to("cuda")).mean()
        loss.backward()
        torch.testing.assert_close(loss.cpu(), losses[1])
