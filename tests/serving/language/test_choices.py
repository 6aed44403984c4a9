"""Log-probabilities, sampling and tools, as the `openai` package reads them; `transformers` gives what is expected."""

import json
from collections import Counter
from contextlib import contextmanager

import pytest
import torch

from quorate.core.prng import Rand
from quorate.serving.endpoint.http_endpoint import Endpoint, listening
from quorate.serving.language.completions import Completions
from quorate.serving.language.endpoint import completions_api
from quorate.tasks.language.generation_paths import GenerationPath
from quorate.tasks.language.model import Gpt
from quorate.tasks.language.pretrained import PretrainedModel
from quorate.tasks.language.tokens import Pretrained
from tests.conformance.chat_templates import FAMILIES, Family
from tests.tasks.language.vocabularies import build_tokenizer

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")]

PROMPT = "The weather in Rome: é€ sunny"
QUESTION = [{"role": "user", "content": "Question one."}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}]


@contextmanager
def connect(model):
    openai = pytest.importorskip("openai")
    with (
        listening("127.0.0.1:0", Endpoint(None, dict, dict), completions_api(Completions(model, "m", 8))) as url,
        openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client,
    ):
        yield client


@pytest.fixture(scope="module")
def tokenizer():
    return build_tokenizer("bytes", *FAMILIES["chatml"])


@pytest.fixture(scope="module")
def reference(tokenizer):
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer), max_position_embeddings=64, initializer_range=0.5, eos_token_id=1, **sizes
    )
    torch.manual_seed(0)
    made = transformers.LlamaForCausalLM(config).eval().requires_grad_(False)
    made.generation_config.repetition_penalty = 1.1
    return made


@pytest.fixture(scope="module")
def model(tokenizer, reference, tmp_path_factory):
    folder = tmp_path_factory.mktemp("llama")
    tokenizer.save_pretrained(folder)
    reference.save_pretrained(folder)
    return PretrainedModel(str(folder), 8, None).eval()


@pytest.fixture(scope="module")
def client(model):
    with connect(model) as found:
        yield found


def compute_logprobs(reference, tokens):
    return reference(torch.tensor([tokens])).logits[0].log_softmax(dim=1)


@pytest.mark.slow
@pytest.mark.parametrize(("way", "max_tokens"), [("blocks", 0), ("blocks", 1), ("cache", 1), ("plain", 1)])
def test_prompts_are_scored_as_lm_eval_asks(client, model, reference, tokenizer, monkeypatch, way, max_tokens):
    monkeypatch.setitem(vars(model), "_generation_path", GenerationPath(way))
    monkeypatch.setattr("quorate.tasks.language.generation._SCORED_AT_ONCE", 21)
    prompts = [tokenizer.encode(PROMPT), [40], list(range(30, 94))]
    asked = {"temperature": 0, "max_tokens": max_tokens, "logprobs": 1, "seed": 1234, "echo": True}
    reply = client.completions.create(model="m", prompt=prompts, **asked)
    for prompt, choice in zip(prompts, reply.choices, strict=True):
        expected, found, count = compute_logprobs(reference, prompt), choice.logprobs, len(prompt)
        assert len(found.tokens) == len(found.token_logprobs) == len(found.top_logprobs) == count + max_tokens
        assert found.token_logprobs[0] is found.top_logprobs[0] is None
        assert found.token_logprobs[1:count] == pytest.approx(expected[range(count - 1), prompt[1:]].tolist(), abs=1e-4)
        best = [max(each.values()) for each in found.top_logprobs[1:]]
        assert best == pytest.approx(expected.amax(dim=1)[: len(best)].tolist(), abs=1e-4)
        assert choice.text.startswith(tokenizer.decode(prompt))
    assert reply.usage.completion_tokens == 3 * max_tokens


def test_offsets_point_at_the_tokens_and_a_stream_has_the_same_scores(client):
    asked = {"model": "m", "prompt": PROMPT, "seed": 1, "max_tokens": 9, "logprobs": 2, "echo": True}
    (whole,) = client.completions.create(**asked).choices
    parts = [each.choices[0] for each in client.completions.create(**asked, stream=True)]
    assert "".join(each.text for each in parts) == whole.text
    for name, expected in whole.logprobs.model_dump().items():
        assert [value for each in parts for value in getattr(each.logprobs, name)] == expected
    assert "bytes:\\xe2" in whole.logprobs.tokens
    for token, offset in list(zip(whole.logprobs.tokens, whole.logprobs.text_offset, strict=True))[:-9]:
        assert token.startswith("bytes:") or whole.text.startswith(token, offset)
    assert client.completions.create(model="m", prompt="a", max_tokens=0, echo=True).choices[0].text == "a"


def test_an_answer_has_the_log_probabilities_of_the_model(client, reference, tokenizer):
    prompt = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_dict=False)
    written = reference.generate(torch.tensor([prompt]), max_new_tokens=8, do_sample=False, pad_token_id=1)[0].tolist()
    expected, new = compute_logprobs(reference, written)[len(prompt) - 1 : -1], written[len(prompt) :]
    asked = {"model": "m", "messages": QUESTION, "temperature": 0, "max_tokens": 8, "logprobs": True, "top_logprobs": 3}
    found = client.chat.completions.create(**asked).choices[0].logprobs.content
    assert [each.logprob for each in found] == pytest.approx(expected[range(8), new].tolist(), abs=1e-4)
    top = torch.tensor([[one.logprob for one in each.top_logprobs] for each in found])
    assert torch.allclose(top, expected.topk(3).values, atol=1e-4)
    assert b"".join(bytes(each.bytes) for each in found).decode(errors="replace") == tokenizer.decode(new)
    parts = [each.choices[0].logprobs for each in client.chat.completions.create(**asked, stream=True)]
    assert [token for each in parts[1:] for token in each.content] == found


@pytest.mark.slow
@pytest.mark.parametrize(
    "asked",
    [
        {},
        {"top_k": 3},
        {"min_p": 0.3},
        {"top_p": 0},
        {"top_k": 9, "top_p": 0.7, "min_p": 0.1, "temperature": 1.5},
        {"repetition_penalty": 0.3},
        {"frequency_penalty": -2},
        {"presence_penalty": -2, "frequency_penalty": -0.5},
    ],
)
def test_tokens_are_drawn_from_what_the_processors_of_transformers_leave(client, reference, tokenizer, asked):
    import transformers

    penalty = transformers.RepetitionPenaltyLogitsProcessor(asked.get("repetition_penalty", 1.1))
    warpers = transformers.LogitsProcessorList(
        [
            transformers.TemperatureLogitsWarper(asked.get("temperature", 1.0)),
            transformers.TopKLogitsWarper(asked.get("top_k", 9999)),
            transformers.TopPLogitsWarper(asked.get("top_p", 1.0)),
            transformers.MinPLogitsWarper(asked.get("min_p", 0.0)),
        ]
    )
    prompt, new, generator = tokenizer.encode(PROMPT), [], Rand(3).fold("generation").generator()
    while len(new) < 16 and not {tokenizer.eos_token_id, tokenizer.convert_tokens_to_ids("<|im_end|>")} & set(new):
        text = torch.tensor([prompt + new])
        logits = penalty(text, reference(text).logits[:, -1])
        for token, count in Counter(new).items():  # OpenAI's definition; `transformers` has no such processor
            logits[0, token] -= count * asked.get("frequency_penalty", 0) + asked.get("presence_penalty", 0)
        new.append(int(torch.multinomial(warpers(text, logits)[0].softmax(dim=0), 1, generator=generator)))
    reply = client.completions.create(model="m", prompt=PROMPT, seed=3, extra_body=asked)
    assert reply.choices[0].text == tokenizer.decode(new, skip_special_tokens=True)


class Scripted(Gpt):
    """Answers with a given text, and remembers its prompt."""

    def __init__(self, tokenizer):
        super().__init__(1, 4, 1, 2048, 0.0)
        self.tokens, self.tokenizer = Pretrained(tokenizer), tokenizer

    def say(self, text):
        self.answer = [*self.tokenizer.encode(text, add_special_tokens=False), self.tokens.end]

    def compute(self, x, parts, begin=0, end=None):
        ((cache, start, *_),) = parts
        if not start:
            self.prompt, cache.past = x.tolist(), iter(self.answer)
        return torch.nn.functional.one_hot(torch.tensor([next(cache.past)]), self.tokens.size) * 99.0


CALL = '{"name": "weather", "arguments": {"city": "Rome"}}'
TAGS = Family(
    "{{ tools | tojson }}{% for m in messages %}{{ m.role + ':' + (m.content or '') }}"
    "{% for c in m.tool_calls or [] %}<call={{ c.function.name }}>{{ c.function.arguments | tojson }}</call>"
    "{% endfor %}</s>{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
)
TAGS_RESPONSE = {
    "start_anchor": "assistant:",
    "fields": {
        "tool_calls": {
            "open_pattern": r"<call=(?P<name>\w+)>",
            "close": "</call>",
            "repeats": True,
            "content": "json",
            "transform": {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}},
        },
        "content": {"close": "</s>", "content": "text"},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "answer", "text", "count"),
    [
        ("qwen3", "Wait." + f"\n<tool_call>\n{CALL}\n</tool_call>" * 2, "Wait.", 2),
        ("llama3", CALL.replace("arguments", "parameters") + "<|eom_id|>more", None, 1),
        ("mistral", f"[TOOL_CALLS] [{CALL}, {CALL}]", None, 2),
        ("tags", '<call=weather>{"city": "Rome"}</call>', None, 1),
    ],
)
def test_calls_of_tools_are_read_and_their_results_reach_the_model(family, answer, text, count):
    tokenizer = build_tokenizer("bytes", *FAMILIES.get(family, TAGS))
    tokenizer.response_template = TAGS_RESPONSE if family == "tags" else None
    model, asked = Scripted(tokenizer), {"model": "m", "tools": TOOLS}
    with connect(model) as client:
        model.say(answer)
        (whole,) = client.chat.completions.create(messages=QUESTION, **asked).choices
        last = list(client.chat.completions.create(messages=QUESTION, stream=True, **asked))[-1].choices[0]
        for message, finish in ((whole.message, whole.finish_reason), (last.delta, last.finish_reason)):
            calls = [(each.function.name, json.loads(each.function.arguments)) for each in message.tool_calls]
            assert (message.content, calls, finish) == (text, [("weather", {"city": "Rome"})] * count, "tool_calls")
        first = client.chat.completions.create(messages=QUESTION, parallel_tool_calls=False, **asked).choices[0].message
        (call,) = first.tool_calls
        result = {"role": "tool", "tool_call_id": call.id, "content": "sunny"}
        for other in ("Sunny.", answer.replace("weather", "other"), answer.replace('"Rome"', "")):
            model.say(other)
            (choice,) = client.chat.completions.create(messages=[*QUESTION, first, result], **asked).choices
            assert (choice.message.tool_calls, choice.finish_reason) == (None, "stop")
            assert choice.message.content
    calls = [{"function": {"arguments": {"city": "Rome"}, "name": "weather"}}]
    chat = [*QUESTION, {"role": "assistant", "content": text or "", "tool_calls": calls}, result]
    options = {"add_generation_prompt": True, "return_dict": False}
    tokenizer.chat_template = tokenizer.chat_template.replace("strftime_now('%d %b %Y')", "'26 Jul 2024'")
    assert model.prompt == tokenizer.apply_chat_template(chat, tools=TOOLS, **options)


def test_tools_are_refused_if_the_template_has_none(client):
    openai = pytest.importorskip("openai")
    with pytest.raises(openai.BadRequestError, match="chat template has no tools"):
        client.chat.completions.create(model="m", messages=QUESTION, tools=TOOLS)
    with pytest.raises(openai.BadRequestError, match="does not write tool calls"):
        client.chat.completions.create(model="m", messages=[*QUESTION, {"role": "assistant", "tool_calls": TOOLS}])
    client.chat.completions.create(model="m", messages=QUESTION, tools=TOOLS, tool_choice="none", max_tokens=1)
