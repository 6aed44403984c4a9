"""Samples carry their people through splits, dropped rows and packing."""

from collections import Counter

import pytest
import torch

from quorate.tasks import Data
from quorate.tasks.columns.counting import own_columns
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.data_gate import DataRefused, DataRules
from quorate.tasks.people.origins import fold_person
from tests.tasks.data_gate.sites import load, load_guarded, table, ward, write

PERSON = {"person": "id", "never": ("id",)}


@pytest.mark.parametrize(
    "spellings",
    [
        ["7", " 7 ", "7.0", "007", "7,00", "+7", "0.7e1", "\uff17"],
        ["P-7", "p7", "P 007", "p_7\u200b"],
        ["Müller", "MU\u0308LLER"],
        ["", " ", "NaN", "n/a", "#N/A", "-", "?", "None"],
    ],
)
def test_spellings_of_an_id_normalize_to_one_person(spellings):
    assert len(set(map(fold_person, spellings))) == 1


def test_different_ids_stay_apart():
    ids = ["", "0", "7", "70", "7.5", "75", "1-11", "11-1", "P7", "P70", "12345678901234567890", "12345678901234567891"]
    assert len(set(map(fold_person, ids))) == len(ids)


def _visits():
    """Return rows whose target is their person's number, or 9 if the person is blank; every fifth has no target."""
    people = [row * row % 7 if row % 11 else None for row in range(60)]
    ids = ["" if each is None else (f"{each}", f" {each}.0")[row % 2] for row, each in enumerate(people)]
    targets = ["" if row % 5 == 0 else f"{9 if each is None else each}.5" for row, each in enumerate(people)]
    rows = "".join(
        f"{id},{row % 13}.5,{target}\n,,\n" for row, (id, target) in enumerate(zip(ids, targets, strict=True))
    )
    return f"Patient,age,sick\n{rows}"


@pytest.mark.parametrize("settings", [{}, {"validation": 0.3}, {"skip": {"train": [0, 3]}}, {"test_file": "ward.csv"}])
def test_people_of_a_table_are_counted_for_any_samples(tmp_path, settings):
    mapping = '[columns.id]\nfrom = "Patient"\n[columns.sick]\nkind = "number"'
    task, gate = load_guarded(
        write(tmp_path, {"ward.csv": _visits(), "site.toml": mapping}), table(**settings), **PERSON
    )
    for samples in (task.train, task.test, task.train.to("cpu")):
        for positions in (None, torch.tensor([1, 1, 2]), torch.arange(0, len(samples), 3)):
            counts = Counter((samples.y if positions is None else samples.y[positions]).long().tolist())
            blank = counts.pop(9, 0)
            assert gate.count_people(samples, positions) == len(counts)
            assert gate.count_most_samples(samples, positions) == max(counts.values(), default=0) + blank


@pytest.mark.integration
def test_a_file_that_is_named_twice_has_no_more_rows(tmp_path):
    write(tmp_path, {"ward.csv": ward(20)})
    (tmp_path / "same.csv").hardlink_to(tmp_path / "ward.csv")
    settings = table(["ward.csv", "./ward.csv", "same.csv"], test_file="ward.csv")
    with guard_data(DataRules(tmp_path)) as gate:
        task, (columns, _) = load(tmp_path, settings), own_columns(settings, tmp_path, tmp_path)
    assert (len(task.train), gate.count_people(task.train), gate.count_most_samples(task.train)) == (60, 20, 3)
    assert (gate.count_people_in_rows(columns), gate.count_most_rows(columns)) == (20, 3)


@pytest.mark.integration
def test_texts_images_and_vertical_tables_have_their_rows_people(tmp_path):
    rows = "".join(f"p{row % 3},{row % 4}.png,{row}.5,{'ab'[row % 2]}\n" for row in range(12))
    write(tmp_path, {"t.csv": f"id,file,age,label\n{rows}", **{f"{n}.png": n for n in range(4)}})
    images = {"name": "images", "file": "t.csv", "size": 8, "test": 0.01}
    texts = {"name": "text", "file": "t.csv", "column": "file", "test": 0.01}
    vertical = {"name": "vertical_table", "file": "t.csv", "label": "label", "columns": {"a": ["age"]}, "test": 0.1}
    for settings in (images, texts, vertical):
        with guard_data(DataRules(tmp_path, **PERSON)) as gate:
            train = load(tmp_path, settings).train
            assert (len(train), gate.count_people(train), gate.count_most_samples(train)) == (11, 3, 4)
    task, gate = load_guarded(tmp_path, images)
    assert (gate.count_people(task.train), gate.count_most_samples(task.train)) == (4, 3)


@pytest.mark.parametrize("unit", ["sequence", "document"])
@pytest.mark.parametrize("file", ["a.jsonl", "a.csv"])
def test_packed_sequences_have_the_people_of_their_tokens(tmp_path, file, unit):
    records = [
        {"id": letter, "text": letter * length} for letter in "abcdef" for length in (2, 5, 3 * ord(letter) % 40 + 2)
    ]
    write(
        tmp_path,
        {"a.jsonl": records, "a.csv": "id,text\n" + "".join(f"{each['id']},{each['text']}\n" for each in records)},
    )
    task, gate = load_guarded(tmp_path, {"name": "language_model", "file": file, "length": 12, "unit": unit}, **PERSON)
    tokens = torch.where(task.train.x < 0, -1 - task.train.x, task.train.x)
    letters = [set(row) & set(b"abcdef") for row in tokens.tolist()]
    assert [gate.count_people(task.train, torch.tensor([n])) for n in range(len(letters))] == list(map(len, letters))
    assert gate.count_most_samples(task.train) == max(Counter(each for row in letters for each in row).values())


def test_splitting_a_file_by_a_separator_still_counts_one_person(tmp_path):
    write(tmp_path, {"a.txt": "one word after another " * 20})
    task, gate = load_guarded(tmp_path, {"name": "language_model", "file": "a.txt", "separator": " ", "length": 8})
    assert (gate.count_people(task.train), gate.count_most_samples(task.train)) == (1, len(task.train))


def test_samples_of_unknown_origin_count_as_rows_unless_a_person_rule_is_set(tmp_path):
    own = Data(torch.zeros(5, 1), torch.zeros(5))
    with guard_data(DataRules(tmp_path)) as gate:
        assert (gate.count_people(own, torch.tensor([0, 0, 4])), gate.count_most_samples(own)) == (2, 1)
    task, gate = load_guarded(write(tmp_path, {"ward.csv": ward()}), table(), person="id")
    for samples in (own, task.train):
        with pytest.raises(DataRefused, match=r"^`person`"):
            gate.count_people(samples)
