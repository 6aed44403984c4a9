from __future__ import annotations

import json
import random
from operator import itemgetter

import pytest

from quorate.core.errors import DataError, QuorateWarning
from quorate.core.jsonl import Metrics, append_line, parse_lines, read_lines, read_records, write_lines


@pytest.fixture
def metrics(tmp_path):
    """A file of metrics, without TensorBoard events, that is closed at the end."""
    made = []

    def make(after=0):
        made.append(Metrics(tmp_path / "metrics.jsonl", None, after))
        return made[-1]

    yield make
    for each in made:
        each.close()


def test_lines_are_flushed_at_once(metrics, tmp_path):
    writer = metrics()
    for step in (5, 10):
        writer.write({"step": step, "train_loss": 0.5})
        assert read_lines(tmp_path / "metrics.jsonl")[-1] == {"step": step, "train_loss": 0.5}


def test_a_second_line_of_a_step_adds_to_the_first(metrics, tmp_path):
    writer = metrics()
    writer.write({"step": 5, "train_loss": 0.5, "bytes": 1})
    writer.write({"step": 10, "train_loss": 0.4, "bytes": 2})
    writer.write({"step": 10, "train_loss": None, "bytes": 3, "accuracy": 0.9})
    assert read_lines(tmp_path / "metrics.jsonl") == [
        {"step": 5, "train_loss": 0.5, "bytes": 1},
        {"step": 10, "train_loss": 0.4, "bytes": 3, "accuracy": 0.9},
    ]


def test_a_resumed_run_removes_later_lines(metrics, tmp_path):
    (tmp_path / "metrics.jsonl").write_text('{"step": 5}\n{"step": 10}\n{"step": 15, "train')
    metrics(after=7)
    assert (tmp_path / "metrics.jsonl").read_text() == '{"step": 5}\n'


def test_a_run_resumed_after_its_last_step_adds_to_the_last_line(metrics, tmp_path):
    writer = metrics()
    writer.write({"step": 5, "train_loss": 0.5})
    writer.write({"step": 10, "train_loss": 0.4})
    metrics(after=10).write({"step": 10, "train_loss": None, "accuracy": 0.9})
    assert read_lines(tmp_path / "metrics.jsonl") == [
        {"step": 5, "train_loss": 0.5},
        {"step": 10, "train_loss": 0.4, "accuracy": 0.9},
    ]


def test_an_incomplete_last_line_is_skipped(tmp_path):
    assert read_lines(tmp_path / "none") == []
    (tmp_path / "a").write_text('{"step": 1}\n{"step"')
    assert read_lines(tmp_path / "a") == [{"step": 1}]


@pytest.mark.integration
@pytest.mark.parametrize("drop_torn", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_a_file_that_is_cut_at_any_byte_keeps_its_whole_lines_and_all_later_ones(tmp_path, seed, drop_torn):
    rng, path = random.Random(seed), tmp_path / "a.jsonl"
    letters = 'a{}"\\\n\r\x85\xe4\u2028\u2029\U0001f600'
    values = [{"n": {"n": n}, "text": "".join(rng.choices(letters, k=rng.randrange(12)))} for n in range(6)]
    texts = [json.dumps(value, ensure_ascii=False) for value in values]
    content = "".join(f"{text}\n" for text in texts[:4]).encode()
    ends = [place for place, byte in enumerate(content) if byte == ord("\n")]
    for cut in range(len(content) + 1):
        whole = sum(end <= cut for end in ends)
        path.write_bytes(content[:cut])
        assert read_lines(path) == values[:whole]
        for text in texts[4:]:
            append_line(path, text, drop_torn=drop_torn)
        assert read_lines(path, warn=False) == values[:whole] + values[4:]
        if drop_torn:
            assert path.read_bytes() == "".join(f"{text}\n" for text in texts[:whole] + texts[4:]).encode()
        else:
            assert path.read_bytes().startswith(content[:cut])


@pytest.mark.parametrize("damaged", [b'{"a": "\xc3', b"\0\0\0", b"7", b"null", b"[1]", b"[" * 100_000], ids=range(6))
def test_damaged_lines_are_skipped_with_a_warning(tmp_path, damaged):
    content = b"\n".join([b'{"a": 1}', b"", damaged, b"{}\r", damaged, b'{"a": 2}', damaged])
    (tmp_path / "a").write_bytes(content)
    with pytest.warns(QuorateWarning, match="is damaged: skipped line 3, and 1 more"):
        assert read_lines(tmp_path / "a") == [{"a": 1}, {}, {"a": 2}]
    assert parse_lines(content.decode(errors="replace")) == [{"a": 1}, {}, {"a": 2}]


def test_lines_are_written_as_they_are_given(tmp_path):
    write_lines(tmp_path / "a", [{"a": float("nan")}, {"b": "\xe4"}])
    append_line(tmp_path / "a", '{"c":NaN}')
    assert (tmp_path / "a").read_bytes() == b'{"a": null}\n{"b": "\\u00e4"}\n{"c":NaN}\n'


def test_records_are_read_up_to_a_torn_last_line_and_other_damage_is_named(tmp_path):
    path = tmp_path / "a.jsonl"
    path.write_text('{"step": 1}\n\n{"step": 2}\n{"ste')
    assert read_records(path, itemgetter("step"), "has no step") == (1, 2)
    for damaged in ('{"step": 1}\n\n{"ste\n{"step": 3}\n', '{"step": 1}\n\n{"round": 2}\n'):
        path.write_text(damaged)
        with pytest.raises(DataError, match="is damaged: line 3 has no step"):
            read_records(path, itemgetter("step"), "has no step")
