"""A card shows users' names as text, and holds no path."""

from quorate.runs.model.card import _escape
from quorate.runs.model.exports import _read_front_matter


def test_names_keep_their_characters_but_have_no_effect():
    assert _escape("\x1b[2J d`Arc\n<b>") == r"\\x1b[2J d\`Arc\\n\<b>"


def test_metadata_name_a_base_model_of_the_hub_but_no_folder(tmp_path):
    card = tmp_path / "README.md"
    text = "---\nbase_model: {0}\ntags:\n- base_model:adapter:{0}\n- lora\n---\n"
    card.write_text(text.format(tmp_path))
    assert _read_front_matter(card) == "---\ntags:\n- lora\n---\n"
    card.write_text(text.format("some/model"))
    assert _read_front_matter(card) == text.format("some/model")
