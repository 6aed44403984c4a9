"""Data as people have them, read by the task with bytes as tokens."""

import csv
import json

import polars as pl
import pytest
import torch
from torch.nn.functional import cross_entropy

from quorate.core.errors import DataError
from quorate.core.normalizer import compute_normalizer
from quorate.core.prng import Rand
from quorate.tasks import language_model as module
from quorate.tasks.data.validation import evaluate_on_held_out
from quorate.tasks.data_gate import DataRefused
from quorate.tasks.language import documents
from quorate.tasks.language.formats import Selection
from quorate.tasks.language.packing import unpack
from quorate.tasks.language.preview import preview_file
from quorate.tasks.language.tokens import Bytes, Pretrained
from quorate.tasks.language_model import language_model
from tests.tasks.data_gate.sites import load_guarded
from tests.tasks.language.vocabularies import KINDS, build_tokenizer
from tests.tasks.language.whole_documents import read_documents

USER, ANSWER = {"role": "user", "content": "Hi"}, {"role": "assistant", "content": "None"}
CHAT = "user\nHi<end>assistant\n[None<end>]"
SHARED = [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "None"}]
FORMATS = {
    "text": ({"text": "Hi you"}, {}, "H[i you<end>]"),
    "messages": ({"messages": [USER, ANSWER], "prompt": "Hi"}, {}, CHAT),
    "sharegpt": ({"conversations": SHARED, "system": "Be"}, {}, "system\nBe<end>" + CHAT),
    "other key": ({"dialog": [USER, ANSWER], "n": "1"}, {}, CHAT),
    "named key": ({"chosen": [USER, ANSWER], "rejected": [USER]}, {"column": "chosen"}, CHAT),
    "chosen chat": ({"text": "No", "messages": [USER, ANSWER]}, {"format": "chat"}, CHAT),
    "chosen text": ({"text": "No", "messages": [USER, ANSWER]}, {"format": "text"}, "N[o<end>]"),
    "completion": ({"prompt": "Bond: ", "completion": " 007"}, {}, "Bond: [ 007<end>]"),
    "json": ({"prompt": "Who?", "completion": '[{"role": "boss"}]'}, {}, 'Who?[[{"role": "boss"}]<end>]'),
    "own names": ({"q": "Hi", "a": "None"}, {"prompt": "q", "column": "a"}, "Hi[None<end>]"),
    "as chat": ({"q": "Hi", "a": "None"}, {"prompt": "q", "column": "a", "format": "chat"}, CHAT),
    "lists": ({"prompt": [USER, ANSWER, USER], "completion": [ANSWER]}, {}, "user\nHi<end>assistant\nNone<end>" + CHAT),
    "alpaca": ({"instruction": "Hi", "input": "", "output": "None"}, {}, CHAT),
    "with input": ({"instruction": "Hi", "input": "you", "output": "None"}, {}, CHAT.replace("Hi", "Hi\n\nyou")),
    "labels": (
        {"input_ids": [65, 66, 67, 0], "labels": [-100, -100, 67, 0], "attention_mask": [1, 1, 1, 0]},
        {},
        "AB[C]",
    ),
    "mask": ({"input_ids": [65, 66, 67], "completion_mask": [0, 1, 0]}, {}, "A[B]C"),
}


def save(path, records):
    path.parent.mkdir(exist_ok=True, parents=True)
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(each) + "\n" for each in records))
    elif path.suffix == ".json":
        path.write_text(json.dumps(records, indent=1))
    elif path.suffix == ".csv":  # with lists as pandas writes them
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([records[0], *(each.values() for each in records)])
    elif path.suffix == ".arrow":
        pl.DataFrame(records).write_ipc_stream(path)
    else:
        pl.DataFrame(records).write_parquet(path)
    return path


def show(data):
    """Return the first sequence without its padding, with brackets around what is learnt."""
    tokens, learnt, text = unpack(data.x)[0][0].tolist(), [False, *(data.y[0] > 0).tolist(), False], ""
    for place in range(1 + int((data.x[0, 1:] >= 0).sum())):
        text += "[" * (learnt[place] and not learnt[place - 1]) + Bytes().spell(tokens[place : place + 1])
        text += "]" * (learnt[place] and not learnt[place + 1])
    return text


def load(path, **settings):
    return language_model(file=path.name, data=path.parent, **{"unit": "document", "length": 64} | settings)


@pytest.mark.parametrize("suffix", [".jsonl", ".json", ".parquet", ".csv", ".arrow"])
@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.slow
def test_each_format_is_read_from_each_kind_of_file(tmp_path, name, suffix):
    record, settings, expected = FORMATS[name]
    task = load(save(tmp_path / f"a{suffix}", [record] * 10), **settings)
    assert show(task.train) == expected
    assert any(note.startswith("read 10 records as ") for note in task.notes)


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"text": "a", "messages": [USER, ANSWER]}, 'format = "text" or format = "chat"'),
        ({"text": "a", "instruction": "b", "output": "c"}, 'format = "text" or format = "alpaca"'),
        ({"chosen": [USER], "rejected": [USER]}, 'column = "chosen" or column = "rejected"'),
        ({"question": "a", "answer": "b"}, 'column = "answer", prompt = "question"'),
        ({"messages": [USER, ANSWER | {"weight": 0.5}]}, "`weight` of a message is neither 0 nor 1"),
        ({"messages": [{"role": "user"}]}, "needs `role` and `content`"),
        ({"messages": [USER]}, "no answer to learn"),
        ({"dialog": f"[{USER}\n {ANSWER}]"}, "save the data as JSON lines or Parquet"),
        ({"input_ids": "[1 2]"}, "save the data as JSON lines or Parquet"),
        ({"input_ids": [1, 257]}, "not among the model's 257"),
        ({"input_ids": [1, 2, 3], "labels": [2, 3, -100]}, "labels are not shifted"),
        ({"input_ids": [1, 2, 3], "labels": 1}, "`labels` is not a list"),
        ({"input_ids": [1, 2, 3], "labels": [1]}, "`labels` has 1 numbers"),
        ({"prompt": "a" * 70, "completion": "b"}, "it needs length = 71"),
    ],
)
@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
def test_a_record_that_is_ambiguous_or_wrong_is_refused_with_its_place(tmp_path, record, message, suffix):
    with pytest.raises(DataError, match=message) as error:
        load(save(tmp_path / f"a{suffix}", [record] * 10))
    assert f"`a{suffix}`, {'line' if suffix == '.jsonl' else 'row'} 1" in str(error.value)


@pytest.mark.parametrize("text", ['[{"text": "a"} {"text": "b"}]', '[{"text": "a"},]', '[{"text": "a"}] x', "["])
def test_a_damaged_list_of_json_is_refused(tmp_path, text):
    (tmp_path / "a.json").write_text(text)
    with pytest.raises(DataError, match="not valid JSON"):
        load(tmp_path / "a.json")


def test_an_answer_is_never_learnt_without_its_question(tmp_path):
    long = [USER, ANSWER | {"content": "a" * 30}, USER, ANSWER]
    late = [USER | {"content": "b" * 30}, ANSWER]
    image = [USER | {"content": [{"type": "image_url"}]}, ANSWER]
    path = save(tmp_path / "a.jsonl", [{"messages": each} for each in (*[long] * 10, late, image)])
    task = load(path, length=24, unit="sequence")
    assert (len(task.train), show(task.train)) == (9, "user\nHi<end>assistant\n[aaaaaaa]")
    notes = "\n".join(task.notes)
    assert "cut 10 chats after `length` = 24 tokens (first: `a.jsonl`, line 1: it needs length = 71)" in notes
    assert "left out 1 chats whose answer begins after `length` = 24 tokens (`a.jsonl`, line 11" in notes
    assert "left out 1 chats: a message has a part that is not text, such as an image (`a.jsonl`, line 12)" in notes


def test_tokens_that_are_packed_already_are_separate_documents(tmp_path):
    for fields in ({"seq_lengths": [2, 3]}, {"position_ids": [0, 1, 0, 1, 2]}):
        path = save(tmp_path / "a.jsonl", [{"input_ids": [*b"abcde"], **fields}])
        found = preview_file(path, Selection(), "", Bytes(), 8, 2)
        assert ["".join(run.text for run in each.runs) for each in found.examples] == ["ab", "cde"]


def test_the_folder_of_a_saved_data_set_is_read(tmp_path):
    for name in ("data-00000-of-00002.arrow", "data-00001-of-00002.arrow", "cache-1.arrow"):
        save(tmp_path / "set/train" / name, [{"input_ids": [65, 66, 67]}] * 5)
    task = load(tmp_path / "set/train")
    assert (len(task.train), show(task.train), task.train.key.unique().tolist()) == (9, "A[BC]", [0])
    with pytest.raises(DataError, match='"set/train"'):
        load(tmp_path / "set")
    (tmp_path / "set/train/data-00001-of-00002.arrow").unlink()
    with pytest.raises(DataError, match="lacks some files"):
        load(tmp_path / "set/train")


@pytest.mark.integration
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("prompt", "completion"), [("Question", " one."), ("Question ", "one."), ("It", " is</s>")])
def test_prompt_and_completion_are_tokenized_as_one_text(tmp_path, kind, prompt, completion):
    tokenizer = build_tokenizer(kind)
    path = save(tmp_path / "a.jsonl", [{"prompt": prompt, "completion": completion}])
    context, learnt = preview_file(path, Selection(), "", Pretrained(tokenizer), 64, 1).examples[0].runs
    whole, asked = tokenizer([prompt + completion.removesuffix("</s>") + "</s>", prompt])["input_ids"]
    assert context.tokens + learnt.tokens == whole
    assert context.tokens == asked[: len(context.tokens)]
    assert learnt.tokens[:1] != asked[len(context.tokens) :][:1]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.integration
def test_a_large_corpus_is_stored_compactly_with_the_same_batches(tmp_path, monkeypatch, encoding):
    texts = [f"{'Grüße, ' * number}\n€" for number in range(1, 30)]
    (tmp_path / "a.txt").write_text("\n\n".join(texts), encoding, newline="\r\n")
    settings = {"separator": "\n\n", "unit": "sequence", "length": 24}
    wide = load(tmp_path / "a.txt", **settings)
    monkeypatch.setattr(module, "_COMPACT", 0)
    monkeypatch.setattr(documents, "_LONG", 50)
    task = load(tmp_path / "a.txt", **settings)
    assert (task.train.x.dtype, task.train.y.dtype) == (torch.int16, torch.bool)
    assert int(task.train.y.sum() + task.test.y.sum()) == len("".join(texts).encode())
    assert task.train.digest() == wide.train.digest()
    for batch in (task.train.to("cpu").take(torch.arange(len(task.train)), Rand(0)), next(task.train.batches(999))):
        torch.testing.assert_close(batch, (wide.train.x, wide.train.y), rtol=0, atol=0)
    assert torch.equal(task.guess(task.test.x), wide.guess(wide.test.x))
    kept = [evaluate_on_held_out(each, 0.2).train.take(torch.arange(3), Rand(0)) for each in (task, wide)]
    torch.testing.assert_close(*kept, rtol=0, atol=0)


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet", ".csv", ".arrow"])
@pytest.mark.integration
def test_records_pass_the_gate_of_a_site(tmp_path, suffix):
    records = [{"id": str(n // 2), "text": "secret", "messages": [USER, ANSWER]} for n in range(20)]
    settings = {"name": "language_model", "file": save(tmp_path / f"a{suffix}", records).name, "unit": "document"}
    task, gate = load_guarded(tmp_path, settings, never=("text",), person="id")
    assert (show(task.train), gate.withheld) == (CHAT, ("text",))
    assert (gate.count_people(task.train) in (9, 10), gate.count_most_samples(task.train)) == (True, 2)
    for more in ({"column": "id"}, {"prompt": "id"}, {"format": "text"}):
        with pytest.raises(DataRefused, match="`columns` does not allow the column"):
            load_guarded(tmp_path, settings | more, columns=("messages",))
    with pytest.raises(DataRefused, match=r"^`files`"):
        load_guarded(tmp_path, settings, files=("other",))


def test_a_forbidden_key_inside_a_chat_is_refused_at_a_site(tmp_path):
    result = {"role": "tool", "content": json.dumps({"HIV": "positive"})}
    save(tmp_path / "a.jsonl", [{"messages": [USER, result, ANSWER]}] * 10)
    with pytest.raises(DataRefused, match="`never` does not allow the column `messages`") as error:
        load_guarded(tmp_path, {"name": "language_model", "file": "a.jsonl"}, never=("hiv",))
    assert "hiv" not in error.value.problem.lower()


def test_the_loss_is_the_mean_over_the_learnt_tokens_of_a_batch():
    generator = torch.Generator().manual_seed(0)
    logits, labels = torch.randn(3, 7, 5, generator=generator), torch.randint(7, (3, 5), generator=generator)
    surprise, y = cross_entropy(logits, labels, reduction="none"), torch.arange(5) < torch.tensor([[5], [1], [2]])
    expected = cross_entropy(logits, labels.masked_fill(~y, -100))
    for targets in (y, y * 0.3):
        torch.testing.assert_close(module.loss(surprise, targets), expected)
        assert compute_normalizer(module.loss, targets) == 8
        torch.testing.assert_close(module.loss.of_example(surprise[2:], targets[2:]), surprise[2, :2].sum() / 5)
    assert module.loss(surprise, y * 0) == 0
    full = torch.ones(3, 5) * (1 / 5)
    assert module.loss(surprise, full) == (surprise * full).sum() / 3


RUSSIAN = "Привет мир"


@pytest.mark.parametrize(
    ("raw", "text", "note"),
    [
        (RUSSIAN.encode()[:-1], RUSSIAN[:-1] + "\ufffd", "damaged"),
        (RUSSIAN.encode("utf-8-sig") + b"\xff!", RUSSIAN + "\ufffd!", "damaged"),
        (RUSSIAN.encode("utf-16")[:-1], RUSSIAN[:-1] + "\ufffd", "damaged"),
        ("Grüße, „Fuß“".encode("cp1252"), "Grüße, „Fuß“", "Windows-1252"),  # the last two bytes are valid UTF-8
        (RUSSIAN.encode("cp1251"), "Ïðèâåò ìèð", "Windows-1252"),
        (b'{"text": "a"}', '{"text": "a"}', "learnt as plain text"),
    ],
)
def test_a_plain_file_that_may_be_misread_has_a_note(tmp_path, raw, text, note):
    (tmp_path / "a.txt").write_bytes(raw)
    (found,), (said,) = read_documents(tmp_path, "a.txt", "text", "")
    assert found.content == text
    assert note in said
    assert "`a.txt`" in said


@pytest.mark.parametrize(
    ("record", "note"),
    [
        ({"system": "Be brief", "prompt": "a", "completion": "b"}, "have `system`"),
        ({"prompt": "Translate", "input": "cat", "completion": "Katze"}, "have `input`"),
        ({"system_prompt": "Be brief", "conversations": SHARED}, "have `system_prompt`"),
        ({"prompt": "a", "completion": "b", "label": False}, "have `label` false"),
        ({"messages": [USER, ANSWER | {"role": "asistant"}, USER, ANSWER]}, "line 1: `asistant`"),
        ({"system": "Be brief", "prompt": [USER], "completion": [ANSWER], "input": ""}, None),
        ({"system": "Be brief", "instruction": "a", "input": "b", "output": "c"}, None),
        ({"instruction": "Hi", "messages": [USER, ANSWER]}, None),
    ],
)
def test_what_a_format_does_not_read_has_a_note(tmp_path, record, note):
    notes = preview_file(save(tmp_path / "a.jsonl", [record]), Selection(), "", Bytes(), 64, 1).notes
    assert [note in each for each in notes[1:]] == ([] if note is None else [True])
