import json
import runpy
import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import quorate
from quorate.core.errors import RecipeError
from quorate.core.release_rules import ReleaseRules
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.data.token_rows import TokenRows
from quorate.tasks.text import hash_words, text

EXAMPLES = Path(__file__).parents[2] / "examples"
# Loaded by path, because Opacus installs a package that is also called `examples`.
write = runpy.run_path(str(EXAMPLES / "files/letters.py"))["write"]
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


@pytest.mark.slow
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


def make_recipe(folder, model="words"):
    """Write short texts and a long one, and return a recipe for them."""
    rows = [f"{kind}{' day' * (number % 7)},{kind}" for number, kind in enumerate(["good", "bad"] * 12)]
    (folder / "texts.csv").write_text("\n".join(["text,label", *rows, f"good{' day' * 60},good\n"]))
    return {
        "workers": 1,
        "task": {"name": "text", "file": "texts.csv", "test_file": "texts.csv", "model": model},
        "program": {"name": "synchronous_sgd", "steps": 6, "batch": 4},
        "optimizer": {"name": "sgd", "lr": 0.5},
    }


@pytest.mark.integration
@pytest.mark.parametrize(
    ("model", "is_old", "width"), [("words", False, 3), ("words", True, 121), ("net.py:Net", False, 121)]
)
def test_only_earlier_runs_and_own_models_have_one_width(tmp_path, model, is_old, width):
    recipe = resolve(make_recipe(tmp_path, model), "recipe", tmp_path)
    task = replace(recipe, run_rules=ReleaseRules(before_0_6=is_old)).task(tmp_path)
    assert task.train.take(torch.arange(2), recipe.rand)[0].shape == (2, width)


@pytest.mark.integration
def test_fine_tuning_equals_a_loop_with_the_tokenizers_padding(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    words = ["[UNK]", "[PAD]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "day"]
    tokenizer = transformers.BertTokenizerFast(vocab={word: place for place, word in enumerate(words)})
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=8, pad_token_id=1, initializer_range=0.3, **sizes)
    torch.manual_seed(0)
    model = transformers.BertForSequenceClassification(config).eval()
    for part in (tokenizer, model):
        part.save_pretrained(tmp_path / "tiny")
    recipe = make_recipe(tmp_path, str(tmp_path / "tiny"))
    monkeypatch.setattr(TokenRows, "x", property(lambda self: pytest.fail("all texts were padded")))
    run = quorate.run(recipe, data=tmp_path, out=tmp_path / "run")

    texts = [line.split(",")[0] for line in (tmp_path / "texts.csv").read_text().splitlines()[1:]]
    training = resolve(recipe, "recipe", tmp_path).training(1, tmp_path)

    def compute_loss(rows):
        inputs = tokenizer([texts[row] for row in rows], padding=True, return_tensors="pt")
        assert torch.equal(training.train.take(rows, training.rand)[0], inputs.input_ids)
        return model(**inputs, labels=training.train.y[rows]).loss

    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(6):
        compute_loss(training.batch(0, step, 4).indices).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert run.loss == pytest.approx(compute_loss(torch.arange(25)).item(), rel=1e-5)
    assert "fine-tuned without dropout" in training.task.notes[-1]
    assert "train()" not in str(training.task.notes)


@pytest.mark.integration
@pytest.mark.parametrize(("version", "width"), [("", 121), ("0.5.0", 121), ("0.6.0", 3)])
def test_a_proof_is_verified_with_the_padding_of_its_version(tmp_path, version, width):
    recipe = resolve(make_recipe(tmp_path), "recipe", tmp_path)
    procedure = RecipeProcedure(recipe, 1, tmp_path).choose_padding(SimpleNamespace(quorate=version))
    assert procedure.data.take(torch.arange(2), recipe.rand)[0].shape == (2, width)
