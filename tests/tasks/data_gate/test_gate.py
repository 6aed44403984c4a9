"""Files and pretrained models are checked where they are opened."""

import hashlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from quorate.core.errors import DataError, MissingFile
from quorate.core.prng import Rand
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.data.samples import Samples
from quorate.tasks.data_gate import DataRefused, DataRules, get_gate, list_pretrained_models
from quorate.tasks.models.pretrained import load_tokenizer
from tests.tasks.data_gate.sites import load_guarded, table, ward, write
from tests.tasks.language.models import tiny


@pytest.fixture
def data(tmp_path):
    files = {name: ward() for name in ("ward1.csv", "ward22.csv", "public/a.csv", "publicity/b.csv", "secret/x.csv")}
    write(tmp_path, {"outside.csv": ward()})
    folder = write(tmp_path / "data", files)
    (folder / "public/link.csv").symlink_to(folder / "secret/x.csv")
    (folder / "public/door").symlink_to(folder / "secret")
    (folder / "mounted.csv").symlink_to(tmp_path / "outside.csv")
    return folder


@pytest.mark.integration
@pytest.mark.parametrize(
    ("files", "name"),
    [
        (("ward?.csv",), "ward*.csv"),
        (("*.csv",), "secret/x.csv"),
        (("public",), "publicity/b.csv"),
        (("public",), "public/../secret/x.csv"),
        (("public",), "public/link.csv"),
        (("public",), "public/*.csv"),
        (("public",), "public/door/x.csv"),
        (("public",), "public/door/../ward1.csv"),
        (("public",), "secret/missing.csv"),
        (("public",), "secret/y*"),
        (("public",), "secret/x*"),
        ((), "../outside.csv"),
        ((), "mounted.csv"),
    ],
)
def test_a_forbidden_file_is_refused_by_the_name_in_the_recipe(data, files, name):
    for task in (table(name), table("public/a.csv", test_file=name)):
        with pytest.raises(DataRefused) as error:
            load_guarded(data, task, files=(*files, "public/a.csv") if files else ())
        assert error.value.problem == f"`files` does not allow `{name}`"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("files", "name", "read"),
    [
        (("ward?.csv",), "w*1.csv", "ward1.csv"),
        (("public/",), "./public/a.csv", "public/a.csv"),
        (("pub*",), "publicity/b.csv", "publicity/b.csv"),
        (("**/x.csv",), "public/link.csv", "secret/x.csv"),
        (("mounted.csv",), "mounted.csv", "../outside.csv"),
    ],
)
def test_an_allowed_file_is_recorded_by_its_real_path(data, files, name, read):
    _, gate = load_guarded(data, table(name), files=files)
    assert gate.files == {str((data / read).resolve()): hashlib.sha256(ward().encode()).hexdigest()}


def test_allowed_but_missing_file_raises_missing_file(data):
    with pytest.raises(MissingFile):
        load_guarded(data, table("public/missing.csv"), files=("public",))


def test_file_rules_cover_the_default_folder_and_symlinked_class_folders(tmp_path):
    texts = {f"{where}/{n}.txt": f"letter {n}" for where in ("public/a", "public/b", "psychiatry") for n in range(3)}
    write(tmp_path, texts)
    with pytest.raises(DataRefused, match=r"^`files` does not allow `\.`\n"):
        load_guarded(tmp_path, {"name": "text"}, files=("public",))
    assert len(load_guarded(tmp_path, {"name": "text", "folder": "public"}, files=("public",))[1].files) == 6
    (tmp_path / "links/cancer").mkdir(parents=True)
    (tmp_path / "links/cancer/0.txt").symlink_to(tmp_path / "public/a/0.txt")
    with pytest.raises(DataRefused):
        load_guarded(tmp_path, {"name": "text", "folder": "links"}, files=("public",))


def test_a_forbidden_image_of_a_table_is_refused_without_its_name(tmp_path):
    rows = "file,label\n" + "".join(f"ok/{n}.png,{'ab'[n % 2]}\n" for n in range(4)) + "secret/Miller.png,a\n"
    write(tmp_path, {"t.csv": rows, "secret/Miller.png": 9, **{f"ok/{n}.png": n for n in range(4)}})
    with pytest.raises(DataRefused) as error:
        load_guarded(tmp_path, {"name": "images", "file": "t.csv", "size": 8}, files=("t.csv", "ok"))
    assert error.value.problem == "`files` does not allow a file that this task would read"


def test_private_site_files_and_unlisted_weights_are_refused(data):
    write(data, {"site.toml": "# notes", "home/log.txt": "a log " * 9, "secret/w.safetensors": ""})
    for name in ("site.toml", "home/log.txt"):
        with pytest.raises(DataRefused):
            load_guarded(data, {"name": "language_model", "file": name}, private=(data / "home",))
    with pytest.raises(DataRefused, match=r"`files` does not allow `data/secret/w\.safetensors`"):
        load_guarded(data, table("ward1.csv", weights="data/secret/w.safetensors"), files=("ward1.csv",))


def test_own_code_is_checked_in_all_threads_while_the_gate_is_open(data):
    write(data, {"public/note.txt": "note", "home/state.json": "{}"})
    rules = DataRules(data, files=("public",), never=("hiv",), private=(data / "home",))
    with guard_data(rules) as gate, ThreadPoolExecutor(1) as pool:
        for name, rule in (("secret/x.csv", "files"), ("public/link.csv", "files"), ("public/a.csv", "never")):
            with pytest.raises(DataRefused, match=f"^`{rule}`"):
                pool.submit((data / name).read_text).result()
        assert pool.submit((data / "public/note.txt").read_text).result() == "note"
        assert (data / "home/state.json").read_text() == "{}"
        assert (data.parent / "outside.csv").read_text() == ward()
    assert list(gate.files) == [str(data / "public/note.txt")]
    assert get_gate() is None
    assert (data / "secret/x.csv").read_text() == ward()


class Lazy:
    def __init__(self, path):
        self.path = path

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.tensor([float(len(self.path.read_text()))]), 0


def test_a_forbidden_sample_is_neither_skipped_as_damaged_nor_read_by_another_process(data):
    from quorate.tasks.data.damaged import find

    samples, first = Samples(Lazy(data / "secret/x.csv"), workers=1), torch.arange(2)
    with guard_data(DataRules(data, files=("public",))):
        with pytest.raises(DataRefused):
            find(samples)
        samples.expect(first, Rand(0), ())
        with pytest.raises(DataRefused):
            samples.take(first, Rand(0))


def test_a_file_that_changes_while_it_is_read_is_an_error(data):
    path = data / "ward1.csv"
    with guard_data(DataRules(data)) as gate, pytest.raises(DataError, match="has changed"), gate.reading(path):
        path.write_text("age\n")


@pytest.mark.parametrize(
    ("models", "files", "name", "is_allowed"),
    [
        (None, (), "google/bert", True),
        ((), (), "google/bert", False),
        (("Google/*",), (), "google/bert", True),
        (("google/*",), (), "other/bert", False),
        (None, (), "local/bert", False),
        (("*",), (), "local/bert", False),
        (("local/*",), (), "local/bert", True),
        (("local/*",), (), "local/../data/secret", False),
        (None, ("public",), "data/secret", False),
        (None, ("public",), "data/public", False),  # which has a link to a forbidden file
        (None, ("secret",), "data/secret", True),
        (None, (), "data/ward1.csv", False),
    ],
)
def test_models_are_admitted_by_their_names_and_local_ones_by_their_place(
    data, monkeypatch, models, files, name, is_allowed
):
    monkeypatch.chdir(write(data.parent, {"local/bert/config.json": "{}"}))
    with guard_data(DataRules(data, files=files, models=models)) as gate:
        if is_allowed:
            gate.admit_model(name)
        else:
            with pytest.raises(DataRefused, match=r"^`models` does not allow"):
                load_tokenizer(name)
    assert gate.models == ((name,) if is_allowed else ())


@pytest.mark.integration
def test_a_model_loads_from_the_data_folder_and_adapters_need_an_allowed_base(tmp_path):
    model, other = tiny(tmp_path / "data/model"), tiny(tmp_path / "other")
    adapters = write(
        tmp_path / "adapters", {"adapter_config.json": json.dumps({"base_model_name_or_path": str(other)})}
    )
    data, task = (
        write(tmp_path / "data", {"a.txt": "abc " * 40}),
        {"name": "language_model", "file": "a.txt", "length": 8},
    )
    rules = {"files": ("a.txt",), "never": ("hiv",), "models": (str(model), str(adapters))}
    made, _ = load_guarded(data, task | {"model": str(model)}, **rules)
    with guard_data(DataRules(data, **rules)) as gate:
        made.model()
        assert (gate.models, gate.files) == ((str(model),), {})
        with pytest.raises(DataRefused, match="`models` does not allow the base model"):
            load_tokenizer(str(adapters))


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        ({"name": "text"}, []),
        ({"name": "text", "model": "words"}, []),
        ({"name": "text", "model": "net.py:Net"}, []),
        ({"name": "text", "model": "gpt"}, ["gpt"]),
        ({"name": "images", "model": "microsoft/resnet-50"}, ["microsoft/resnet-50"]),
        ({"name": "language_model", "model": "a:b"}, ["a:b"]),
        ({"name": "mnist", "model": "cnn"}, []),
    ],
)
def test_the_models_of_a_recipe_are_listed(task, expected):
    assert list_pretrained_models(task) == expected
