import random

import pytest

from quorate.tasks.language.long_texts import encode_in_windows
from quorate.tasks.language.tokens import Pretrained
from tests.tasks.language.vocabularies import KINDS, TEXT, build_tokenizer

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("kind", KINDS)]


def generate(seed, runs, unknown):
    """Return words and characters, with some long runs, whose tokens depend on where they begin."""
    draw = random.Random(seed)
    words = [*TEXT.split(" "), "🙂", "é", "</s>", "\n\n", unknown]
    return "".join(
        draw.choice("a 1\n🙂") * draw.randrange(2000)
        if draw.random() < runs
        else draw.choice(words) + draw.choice(("", " "))
        for _ in range(1500)
    )


@pytest.mark.parametrize(("seed", "runs", "unknown"), [(0, 0, ""), (1, 0.002, "日本"), (2, 0.01, ""), (3, 0.01, "")])
def test_windows_give_the_tokens_of_the_whole_text(kind, seed, runs, unknown):
    tokenizer, text, lengths = build_tokenizer(kind), generate(seed, runs, unknown), []

    def encode(window):
        lengths.append(len(window))
        found = tokenizer(window, add_special_tokens=False, return_offsets_mapping=True)
        return found["input_ids"], found["offset_mapping"]

    parts = encode_in_windows((text[start : start + 333] for start in range(0, len(text), 333)), encode, 1024)
    assert [token for part in parts for token in part] == tokenizer(text, add_special_tokens=False)["input_ids"]
    assert runs or max(lengths) <= 2048 < len(text) / 4


def test_a_long_text_has_the_special_tokens_once(kind):
    tokenizer = build_tokenizer(kind)
    parts = Pretrained(tokenizer).encode_long([TEXT] * 1000)
    assert [token for part in parts for token in part] == tokenizer(TEXT * 1000)["input_ids"]
