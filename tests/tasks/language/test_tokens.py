from types import SimpleNamespace

from quorate.tasks.language.documents import Message
from quorate.tasks.language.tokens import Bytes, Pretrained
from quorate.tasks.models.pretrained import load_tokenizer
from tests.tasks.language.models import tiny

CHAT = [Message("user", "Hi"), Message("assistant", "Hello"), Message("user", "Bye"), Message("assistant", "See you")]


def learnt(tokens, chat):
    return [tokens.decode(each.tokens) for each in tokens.chat(chat) if each.learnt]


def test_only_answers_are_learnt_and_the_prompt_is_a_training_prefix():
    tokens = Bytes()
    assert learnt(tokens, CHAT) == ["Hello", "See you"]
    whole = [token for piece in tokens.chat(CHAT) for token in piece.tokens]
    asked = tokens.question(CHAT[:3])
    assert whole[: len(asked)] == asked


def test_a_model_without_a_template_gets_a_plain_one(tmp_path):
    folder = tiny(tmp_path)
    tokens = Pretrained(load_tokenizer(str(folder)))
    assert [each.replace(" ", "").strip() for each in learnt(tokens, CHAT)] == ["Hello", "Seeyou"]
    whole = [token for piece in tokens.chat(CHAT) for token in piece.tokens]
    asked = tokens.question(CHAT[:3])
    assert whole[: len(asked)] == asked
    assert whole.count(tokens.end) == len(CHAT)


def test_end_tokens_come_from_tokenizer_template_and_configs(tmp_path):
    own = load_tokenizer(str(tiny(tmp_path)))
    own.add_special_tokens({"additional_special_tokens": ["<turn>", "</turn>"]})
    own.chat_template = "{% for m in messages %}<turn>{{ m.content }} </turn>{% endfor %}{{ eos_token }}"
    configs = SimpleNamespace(eos_token_id=[5, 6]), SimpleNamespace(eos_token_id=7), SimpleNamespace(), None
    assert Pretrained(own, *configs).ends == {0, 5, 6, 7, own.convert_tokens_to_ids("</turn>")}
    assert Bytes().ends == {256}


def test_blanks_before_punctuation_are_decoded_as_the_model_wrote_them(tmp_path):
    own = load_tokenizer(str(tiny(tmp_path)))
    own.clean_up_tokenization_spaces = True
    tokens = Pretrained(own)
    assert tokens.decode(tokens.encode("a.")) == "a ."  # this tokenizer joins its tokens by blanks
