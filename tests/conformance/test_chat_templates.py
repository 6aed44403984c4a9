"""A chat has the tokens of `apply_chat_template`, of which each answer is learnt with the token that closes it."""

import json
from functools import cache

import pytest

from quorate.tasks.language.formats import Chat, Selection
from quorate.tasks.language.messages import Message
from quorate.tasks.language.preview import preview_file
from quorate.tasks.language.tokens import Pretrained, split_pieces
from tests.conformance.chat_templates import FAMILIES
from tests.tasks.language.vocabularies import KINDS, build_tokenizer

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("kind", KINDS)]


def user(content):
    return {"role": "user", "content": content}


def answer(content, **more):
    return {"role": "assistant", "content": content, **more}


SYSTEM = {"role": "system", "content": "Be brief."}
CHAT = [user("Question one."), answer("Answer one."), user("Two?"), answer("<b>é🙂"), user("Three!"), answer("Two?")]
EMPTY = "<think>\n\n</think>\n\n"
FORMS = {
    "chatml": "{}<|im_end|>",
    "marked": "{}<|im_end|>\n",
    "qwen2.5": "{}<|im_end|>",
    "qwen3": "{}<|im_end|>",
    "llama2": " {} </s>",
    "llama3": "{}<|eot_id|>",
    "mistral": " {}</s>",
    "gemma": "{}<end_of_turn>",
    "phi3": "{}<|end|>",
    "zephyr": "{}</s>",
    "deepseek-r1": "{}</s>",
    "harmony": "<|channel|>final<|message|>{}<|end|>",
}
"""What is learnt of an answer."""
LAST = FORMS | {"qwen3": EMPTY + "{}<|im_end|>", "harmony": "<|channel|>final<|message|>{}<|return|>"}
"""What is learnt of the last answer."""


@cache
def load(kind, family):
    tokenizer = build_tokenizer(kind, *FAMILIES[family])
    return tokenizer, Pretrained(tokenizer)


def read(folder, kind, family, messages, **fields):
    """Return the tokens of a chat, its learnt texts and the notes; beside another, so that it may be left out."""
    records = [{"messages": messages, **fields}, {"messages": CHAT[:2]}]
    (folder / "c.jsonl").write_text("\n".join(map(json.dumps, records)))
    found = preview_file(folder / "c.jsonl", Selection(), "", load(kind, family)[1], 2000, 1)
    runs = found.examples[0].runs if found.documents == 2 else []
    tokens = [token for each in runs for token in each.tokens]
    return tokens, [each.text for each in runs if each.learnt], "\n".join(found.notes)


def apply(kind, family, messages, **arguments):
    tokenizer = load(kind, family)[0]
    template = tokenizer.chat_template.replace("strftime_now('%d %b %Y')", "'26 Jul 2024'")
    return tokenizer.apply_chat_template(messages, chat_template=template, return_dict=False, **arguments)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("system", [[], [SYSTEM]], ids=["plain", "system"])
def test_every_answer_is_learnt_with_its_end(tmp_path, kind, family, system):
    tokens, learnt, _ = read(tmp_path, kind, family, system + CHAT)
    assert tokens == apply(kind, family, system + CHAT)
    assert learnt == [FORMS[family].format("Answer one."), FORMS[family].format("<b>é🙂"), LAST[family].format("Two?")]


@pytest.mark.parametrize("family", FAMILIES)
def test_the_prompt_of_generation_is_that_of_transformers_and_of_training(kind, family):
    tokens = load(kind, family)[1]
    messages = [Message(**each) for each in (SYSTEM, *CHAT[:2])]
    asked, (context, learnt, *_) = tokens.question(messages[:2]), tokens.chat(messages)
    assert asked == apply(kind, family, [SYSTEM, CHAT[0]], add_generation_prompt=True)
    assert tokens.spell(asked).startswith(tokens.spell(context.tokens))
    assert tokens.ends & set(learnt.tokens[-2:])


@pytest.mark.parametrize("family", FAMILIES)
def test_answer_with_weight_0_is_excluded_from_the_loss(tmp_path, kind, family):
    chat = [CHAT[0], answer("Wrong.", weight=0), CHAT[2], answer([{"type": "text", "text": "Right."}], weight=1)]
    tokens, learnt, _ = read(tmp_path, kind, family, chat)
    assert tokens == apply(kind, family, [CHAT[0], answer("Wrong."), CHAT[2], answer("Right.")])
    assert learnt == [LAST[family].format("Right.")]


@pytest.mark.parametrize("family", FAMILIES)
def test_empty_messages_and_a_last_question_change_nothing(tmp_path, kind, family):
    chat = [user(""), answer("One."), user("QZ0X"), answer(""), user("Unanswered?")]
    tokens, learnt, _ = read(tmp_path, kind, family, chat)
    assert tokens == apply(kind, family, chat)
    assert learnt == [FORMS[family].format("One."), FORMS[family].format("")]


@pytest.mark.parametrize("family", ["llama2", "llama3", "mistral", "gemma"])
def test_trimmed_answers_are_found(tmp_path, kind, family):
    _, learnt, _ = read(
        tmp_path, kind, family, [user(" One? \n"), answer("\n One. \n"), user("Two? "), answer("Two. ")]
    )
    assert learnt == [FORMS[family].format("One."), FORMS[family].format("Two.")]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_greeting_is_not_learnt_and_fails_no_task(tmp_path, kind, family):
    _, learnt, notes = read(tmp_path, kind, family, [answer("Hello."), *CHAT[:2]])
    if family in ("llama2", "gemma"):
        assert not learnt
        assert "left out 1 chats: the model's template refuses them (`c.jsonl`, line 1: Roles must alternate)" in notes
    else:
        assert learnt == [LAST[family].format("Answer one.")]
        assert "1 chats begin with an answer, which is not learnt" in notes


TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}]
CITY = '{"city": "Rome"}'
QWEN_CALL = '<tool_call>\n{"name": "weather", "arguments": {"city": "Rome"}}\n</tool_call><|im_end|>'
CALLS = {
    "qwen2.5": QWEN_CALL,
    "qwen3": QWEN_CALL,
    "llama3": '{"name": "weather", "parameters": {"city": "Rome"}}<|eom_id|>',
    "mistral": '[TOOL_CALLS] [{"name": "weather", "arguments": {"city": "Rome"}}]</s>',
    "deepseek-r1": '<|call|>weather\n{"city": "Rome"}<|/call|></s>',
}


def call_weather(content, arguments):
    call = {"type": "function", "function": {"name": "weather", "arguments": arguments}}
    result = {"role": "tool", "content": "sunny"}
    return [user("Rome?"), answer(content, tool_calls=[call]), result, answer("It is sunny."), *CHAT[:2]]


@pytest.mark.parametrize("family", CALLS)
@pytest.mark.parametrize(("content", "arguments"), [("", json.loads(CITY)), (None, CITY)], ids=["hub", "openai"])
def test_calls_of_tools_are_learnt_and_their_results_are_not(tmp_path, kind, family, content, arguments):
    tokens, learnt, notes = read(tmp_path, kind, family, call_weather(content, arguments), tools=TOOLS)
    expected = call_weather("", CITY if family == "deepseek-r1" else json.loads(CITY))
    assert tokens == apply(kind, family, expected, tools=TOOLS)
    assert learnt == [CALLS[family], FORMS[family].format("It is sunny."), LAST[family].format("Answer one.")]
    assert ("leaves out the `tools` of 1 chats" in notes) == (family == "deepseek-r1")


@pytest.mark.parametrize("family", sorted(FAMILIES.keys() - CALLS.keys()))
def test_a_chat_whose_calls_the_template_ignores_is_left_out(tmp_path, kind, family):
    _, learnt, notes = read(tmp_path, kind, family, call_weather(None, CITY), tools=TOOLS)
    assert not learnt
    assert "left out 1 chats: the model's template" in notes
    assert "`c.jsonl`, line 1" in notes


def test_a_chat_whose_question_the_template_skips_is_left_out(tmp_path, kind):
    _, learnt, notes = read(tmp_path, kind, "phi3", [{"role": "customer", "content": "Hi"}, answer("Hello")])
    assert not learnt
    assert "does not write all messages (`c.jsonl`, line 1: its role is customer)" in notes


@pytest.mark.parametrize(
    ("family", "is_inline", "last"),
    [
        ("qwen3", False, "<think>\nWhy two\n</think>\n\nTwo.<|im_end|>"),
        ("qwen3", True, "<think>\nWhy two\n</think>\n\nTwo.<|im_end|>"),
        ("deepseek-r1", False, "Two.</s>"),
        ("deepseek-r1", True, "Two.</s>"),
        (
            "harmony",
            False,
            "<|channel|>analysis<|message|>Why two<|end|><|start|>assistant<|channel|>final<|message|>Two.<|return|>",
        ),
    ],
)
def test_reasoning_is_learnt_where_the_template_keeps_it(tmp_path, kind, family, is_inline, last):
    first, second = (
        answer(f"<think>\n{why}\n</think>{text}") if is_inline else answer(text, reasoning_content=why)
        for why, text in (("Why one", "One."), ("Why two", "Two."))
    )
    chat = [CHAT[0], first, CHAT[2], second]
    tokens, learnt, notes = read(tmp_path, kind, family, chat)
    assert tokens == apply(kind, family, chat)
    assert learnt == [FORMS[family].format("One."), last]
    assert "the template leaves out reasoning in 1 chats" in notes


def test_generation_prompt_is_excluded_from_the_loss(tmp_path, kind):
    _, learnt, _ = read(tmp_path, kind, "qwen3", CHAT[:2], chat_template_kwargs={"enable_thinking": False})
    assert learnt == ["Answer one.<|im_end|>"]


def test_a_record_cannot_replace_the_template(tmp_path, kind):
    _, learnt, notes = read(tmp_path, kind, "qwen3", CHAT[:2], chat_template_kwargs={"chat_template": "x"})
    assert not learnt
    assert "not a variable of the template" in notes


def test_the_marks_of_a_template_are_those_of_transformers(kind):
    tokenizer, tokens = load(kind, "marked")
    found, _ = tokens.encode_chat(Chat([Message(**each) for each in CHAT]))
    assert (
        found.learnt.tolist()
        == tokenizer.apply_chat_template(CHAT, return_assistant_tokens_mask=True)["assistant_masks"]
    )


def test_a_template_without_an_end_is_noted(kind):
    tokens = Pretrained(
        build_tokenizer(kind, "{% for m in messages %}{{ m.role + ':' + m.content + '|' }}{% endfor %}")
    )
    _, remarks = tokens.encode_chat(Chat([Message(**each) for each in CHAT]))
    assert "does not learn to stop" in remarks[0]


def test_a_tokenizer_without_offsets_learns_the_same(kind, monkeypatch):
    tokenizer, tokens = load(kind, "qwen3")
    chat = Chat([Message(**each) for each in CHAT])
    expected = split_pieces(tokens.encode_chat(chat)[0])
    monkeypatch.setattr(type(tokenizer), "is_fast", False)
    assert split_pieces(tokens.encode_chat(chat)[0]) == expected
