import json
import tomllib
from pathlib import Path

import pytest

import quorate
from examples.files.letters import write
from quorate.core.errors import RecipeError
from quorate.tasks.text import hash_words, text

EXAMPLES = Path(__file__).parents[2] / "examples"
GOOD = ("a good day", "ein guter Tag", "une bonne journ\u00e9e")
BAD = ("a bad night", "eine schlechte Nacht", "une mauvaise nuit")


@pytest.fixture
def folder(tmp_path):
    """Files with texts of two classes in three languages."""
    for label, texts in (("good", GOOD), ("bad", BAD)):
        (tmp_path / "files" / label).mkdir(parents=True)
        for number in range(9):
            (tmp_path / "files" / label / f"{number}.txt").write_bytes(texts[number % 3].encode("cp1252"))
    return tmp_path


def test_letters_in_three_languages_are_learnt(tmp_path):
    write(tmp_path / "letters.csv", 300)
    with (tmp_path / "letters.csv").open("a", encoding="utf-8") as file:
        file.write("2024-05-01,,bills\n2024-05-02,Guten Tag,\n")
    recipe = tomllib.loads((EXAMPLES / "files" / "letters.toml").read_text())
    recipe["program"] |= {"epochs": 15, "batch": 16}
    run = quorate.run(recipe, data=tmp_path, out=tmp_path / "run")
    assert run.result["accuracy"] > 0.95
    notes = json.loads((tmp_path / "run" / "run.json").read_text())["data_notes"]
    assert notes[0] == "left out 2 rows without `letter` or `department`"
    assert notes[1].startswith("300 texts of 3 classes")


def test_words_are_the_same_however_accents_are_written():
    assert hash_words("Caf\u00e9") == hash_words("cafe\u0301")
    assert len(hash_words("\u0928\u092e\u0938\u094d\u0924\u0947")) == 1  # of letters, vowels and a mark


def test_texts_can_be_files(folder):
    task = text(data=folder, recipe_folder=folder, folder="files", length=4)
    assert len(task.train) + len(task.test) == 18
    assert task.train.x.shape[1] == 4
    assert task.notes == ["18 texts of 2 classes, up to 4 tokens each"]
    assert task.model()(task.test.x).shape == (4, 2)
    with pytest.raises(RecipeError, match="tokens from 1"):
        text(data=folder, recipe_folder=folder, folder="files", length=0)


def test_new_rows_without_a_text_are_noted(folder):
    (folder / "new.csv").write_text("id,text\n1,a good day\n2,\n")
    task = text(data=folder, recipe_folder=folder, folder="files")
    assert task.read_rows(folder / "new.csv").notes == ["`text` is missing in 1 of 2 rows, whose classes are guesses"]


def test_a_file_whose_last_character_is_cut_off_is_still_read_as_utf_8(tmp_path):
    from quorate.tasks.text import _read_folder_texts

    for name, content in {"cut": "привет мир".encode()[:-1], "western": "café".encode("cp1252")}.items():
        (tmp_path / "texts" / name).mkdir(parents=True)
        (tmp_path / "texts" / name / "a.txt").write_bytes(content)
    assert _read_folder_texts(tmp_path, "texts").texts == ["привет ми\ufffd", "café"]
