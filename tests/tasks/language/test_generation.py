import pytest
import torch

from quorate.tasks.language.generation import Sampling, generate_text, generate_tokens
from quorate.tasks.language.model import Gpt
from quorate.tasks.language.packing import unpack
from tests.tasks.language.models import tiny
from tests.tasks.language.scripted_model import Says


@pytest.fixture
def model():
    torch.manual_seed(0)
    made = Gpt(2, 16, 2, 32, 0.0).eval()
    for parameter in made.parameters():
        parameter.data *= 4  # else the likeliest token repeats the last one
    return made


@pytest.mark.integration
def test_kv_cache_gives_the_same_tokens_as_a_full_forward_pass(model):
    written = model.tokens.encode("abc")
    for token in generate_tokens(model, written, Sampling(20, temperature=0)):
        x, positions, sees = unpack(torch.tensor([[-1 - written[0], *written[1:]]]))
        assert token == int(model.logits(x, positions, sees)[0, -1].argmax())
        written.append(token)


@pytest.mark.integration
def test_generation_may_exceed_the_context_length(model):
    prompt = model.tokens.encode("abcdefgh" * 20)
    found = list(generate_tokens(model, prompt, Sampling(70, seed=1)))
    assert len(found) == 70 or found[-1] == model.tokens.end


def test_long_prompts_are_seen_in_parts(model, monkeypatch):
    prompt = model.tokens.encode("abcdefghijklm")
    found = list(generate_tokens(model, prompt, Sampling(9, temperature=0)))
    monkeypatch.setattr("quorate.tasks.language.generation._AT_ONCE", 5)
    assert list(generate_tokens(model, prompt, Sampling(9, temperature=0))) == found


@pytest.mark.integration
def test_one_seed_gives_one_text(model):
    texts = [[each.text for each in generate_text(model, [97], Sampling(16, seed=seed))] for seed in (1, 1, 2)]
    assert texts[0] == texts[1] != texts[2]


def test_multibyte_character_is_streamed_whole():
    pieces = [each.text for each in generate_text(Says("aé€b"), [97], Sampling(20, temperature=0))]
    assert pieces == ["a", "", "é", "", "", "€", "b", ""]


def test_stop_string_ends_generation_and_is_never_streamed():
    found = list(generate_text(Says("one END two"), [97], Sampling(20, temperature=0, stop=["END"])))
    assert "".join(each.text for each in found) == "one "
    assert found[-1].finish == "stop"
    found = list(generate_text(Says("one EN"), [97], Sampling(20, temperature=0, stop=["END"])))
    assert "".join(each.text for each in found) == "one EN"


def test_a_text_that_is_cut_says_so():
    assert list(generate_text(Says("abcdef"), [97], Sampling(3, temperature=0)))[-1].finish == "length"


def test_only_likely_tokens_are_chosen(model):
    narrow = Sampling(12, temperature=1.0, top_p=1e-6)
    assert list(generate_tokens(model, [97], narrow)) == list(generate_tokens(model, [97], Sampling(12, temperature=0)))


@pytest.mark.integration
def test_pretrained_generation_equals_transformers(tmp_path):
    folder = tiny(tmp_path, "llama")
    from quorate.tasks.language.pretrained import PretrainedModel

    own = PretrainedModel(str(folder), 16, None).eval()
    prompt = own.tokens.encode("hello")
    theirs = own.model.generate(
        torch.tensor([prompt]), attention_mask=torch.ones(1, 5), max_new_tokens=20, do_sample=False, pad_token_id=0
    )
    assert list(generate_tokens(own, prompt, Sampling(20, temperature=0))) == theirs[0, 5:].tolist()
