"""Generation on the emulated GPU and in lower precisions, beside `transformers` and plain attention."""

import pytest
import torch
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from quorate.tasks.language import stacked_cache
from quorate.tasks.language.generation import OneMachine, Sampling, generate_tokens
from quorate.tasks.language.pretrained import PretrainedModel
from quorate.tasks.language.quantization import NormalFloat4
from quorate.tasks.language.rows import Cache, Part, Rows, attention
from quorate.tasks.models.frozen_weights import FrozenWeight, Stored, wrap_encoded
from tests import emulated_gpu
from tests.tasks.language.models import tiny

pytestmark = pytest.mark.integration

PROMPT = [5, 9, 33, 5]


@pytest.fixture(scope="module", params=["llama", "gpt2"])
def folder(request, tmp_path_factory):
    return str(tiny(tmp_path_factory.mktemp(request.param), request.param))


def load_reference(folder):
    return pytest.importorskip("transformers").AutoModelForCausalLM.from_pretrained(folder).eval()


def test_tokens_are_chosen_on_the_gpu(folder, monkeypatch):
    settings = {"repetition_penalty": 1.3, "min_new_tokens": 4, "suppress_tokens": [7]}
    expected = load_reference(folder).generate(torch.tensor([PROMPT]), max_new_tokens=4, pad_token_id=0, **settings)
    model = PretrainedModel(folder, 8, None).eval()
    model.generation_config.update(**settings)
    sampling = Sampling(4, top_p=0.7, top_k=30, min_p=0.1, frequency_penalty=0.5, logprobs=2)
    sampled = list(generate_tokens(model, PROMPT, sampling))
    emulated_gpu.install(monkeypatch)
    model.to("cuda")
    assert OneMachine(model).logits(torch.tensor(PROMPT), [Rows(1, 0, 4)]).is_cuda
    assert list(generate_tokens(model, PROMPT, Sampling(4, temperature=0))) == expected[0, 4:].tolist()
    assert list(generate_tokens(model, PROMPT, sampling)) == sampled  # the emulation has the CPU's random numbers


@pytest.mark.slow
@pytest.mark.parametrize(("precision", "device"), [("bfloat16", "cpu"), ("float16", "cuda")])
def test_lower_precision_gives_the_logits_of_autocast(precision, device, folder, monkeypatch):
    dtype = getattr(torch, precision)
    with torch.no_grad(), torch.autocast("cpu", dtype):
        expected = load_reference(folder)(torch.tensor([PROMPT])).logits[0].float()
    model = PretrainedModel(folder, 8, None).eval().set_precision(precision)
    emulated_gpu.install(monkeypatch)
    machine = OneMachine(model.to(device))
    assert model.model.lm_head.weight.dtype == dtype
    assert not model.generation_notes
    assert torch.equal(machine.all_logits(torch.tensor(PROMPT), Rows(1, 0, 4)).cpu(), expected)
    machine.logits(torch.tensor(PROMPT[:3]), [Rows(1, 0, 3)])
    together = machine.logits(torch.tensor([PROMPT[3], PROMPT[0]]), [Rows(1, 3, 1), Rows(2, 0, 1)])
    torch.testing.assert_close(together.cpu(), expected[[3, 0]], atol=torch.finfo(dtype).eps, rtol=0)


@pytest.mark.parametrize("window", [None, 3])
def test_stacked_attention_is_that_of_each_text_alone(window, monkeypatch):
    torch.manual_seed(0)
    tensors = [torch.randn(4, heads, 16, 4) for heads in (6, 2, 2)]
    mask = torch.ones(16, 16, dtype=torch.bool).tril().triu(1 - (window or 16))
    expected = functional.scaled_dot_product_attention(*tensors, mask, scale=0.3, enable_gqa=True)
    emulated_gpu.install(monkeypatch)
    monkeypatch.setattr(stacked_cache, "_LEAST", 4)
    caches = [Cache(), Cache(), Cache(), None]
    seen = [0] * 4
    # Texts join, leave, change places, continue alone, and outgrow their room; the last one has ended.
    for texts in ([0], [0, 1], [0, 1], [1, 0], [0, 1, 2], [1], [0, 1, 2], [0, 3, 1], *[[0, 1, 2]] * 6, [0, 1], [2]):
        step = [torch.stack([each[text, :, seen[text]] for text in texts], dim=1).to("cuda") for each in tensors]
        found = attention([Part(caches[text], seen[text], 1) for text in texts], 0, *step, 0.3, window).cpu()
        for row, text in enumerate(texts):
            if caches[text] is not None:
                torch.testing.assert_close(found[:, row], expected[text, :, seen[text]])
            seen[text] += 1


class OperatorCount(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += 1
        return function(*args, **kwargs or {})


def test_operators_of_attention_do_not_grow_with_the_texts(monkeypatch):
    emulated_gpu.install(monkeypatch)
    counts = set()
    for texts in (2, 16):
        caches = [Cache() for _ in range(texts)]
        step = torch.ones(2, texts, 4, device="cuda")
        for start in range(2):
            with OperatorCount() as operators:
                attention([Part(each, start, 1) for each in caches], 0, step, step, step)
        counts.add(operators.count)
    assert len(counts) == 1


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
@pytest.mark.parametrize("encode", [Stored, NormalFloat4.encode])
def test_frozen_weight_skips_float32_under_autocast(encode, mode, monkeypatch):
    pytest.importorskip("bitsandbytes", reason="needs `pip install -e '.[quantization]'`")
    torch.manual_seed(0)
    encoded = encode(torch.randn(256).bfloat16())
    weight = wrap_encoded(encoded, (4, 64))
    x = torch.randn(2, 3, 64, requires_grad=True)
    expected = functional.linear(x.bfloat16(), weight.decode().bfloat16())
    monkeypatch.setattr(FrozenWeight, "_is_in_main_memory", False)
    monkeypatch.delattr(type(encoded), "decode")
    with mode(), torch.autocast("cpu", torch.bfloat16):
        found = functional.linear(x, weight)
    assert torch.equal(found, expected)
    if found.requires_grad:
        assert torch.equal(*(torch.autograd.grad(each.sum(), x)[0] for each in (found, expected)))
