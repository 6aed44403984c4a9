import json
import os
import runpy
import tomllib
from operator import itemgetter
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import quorate
from quorate.core.errors import DataError
from quorate.runs.report.page import write_report
from quorate.tasks.images import images
from quorate.tasks.vision.reading import Reader
from quorate.tasks.vision.transforms import Squares

EXAMPLES = Path(__file__).parents[2] / "examples"
# Loaded by path, because Opacus installs a package that is also called `examples`.
FORMS, save, write = itemgetter("FORMS", "save", "write")(runpy.run_path(str(EXAMPLES / "files/pictures.py")))


@pytest.fixture
def folder(tmp_path):
    """Pictures in red and blue, of several sizes and formats, of which a table names a damaged and a missing one."""
    generator, rows = np.random.default_rng(0), ["picture;colour"]
    for number in range(30):
        label = ("red", "blue")[number % 2]
        pixels = generator.integers(0, 80, (20 + number, 50 - number, 3), dtype=np.uint8)
        pixels[..., 0 if label == "red" else 2] += 170
        name = f"{label}/{number}.{('png', 'JPG', 'gif')[number % 3]}"
        (tmp_path / "all" / label).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(tmp_path / "all" / name)
        rows.append(f"{name};{label}")
    (tmp_path / "all" / "red" / "broken.png").write_bytes(b"\x89PNG cut short")
    rows += ["red/broken.png;red", "red/gone.png;red"]
    (tmp_path / "labels.csv").write_text("\n".join(rows))
    return tmp_path


@pytest.mark.integration
def test_folders_and_tables_name_the_classes(folder):
    by_folder = images(data=folder, recipe_folder=folder, folder="all", size=16)
    settings = {"folder": "all", "file": "labels.csv", "path": "picture", "target": "colour", "size": 16}
    by_table = images(data=folder, recipe_folder=folder, **settings)
    assert by_folder.notes == [
        "30 images of 2 classes",
        "left out 1 damaged image: `broken.png`",
    ]
    assert by_table.notes[1:] == ["left out 1 damaged image: `broken.png`", "left out 1 missing image: `gone.png`"]
    for task in (by_folder, by_table):
        assert len(task.train) + len(task.test) == 30
        assert task.train.x.shape[1:] == (3, 16, 16)
        red = task.train.x[:, 0].mean(dim=(1, 2)) > task.train.x[:, 2].mean(dim=(1, 2))
        assert torch.equal(red.long(), task.train.y)
        assert task.model()(task.test.x).shape == (6, 2)


def read_image(path, size, colours):
    return Reader(Squares(size, 3 if colours == "colour" else 1), colours == "grey", is_old=True).read(path)


def test_images_are_cut_in_the_middle_and_can_be_grey(tmp_path):
    pixels = np.zeros((20, 60), dtype=np.uint8)
    pixels[:, 20:40] = 255
    Image.fromarray(pixels).save(tmp_path / "x.png")
    x = read_image(tmp_path / "x.png", 10, "grey")
    assert x.shape == (1, 10, 10)
    assert x[:, :, 1:-1].min() == x.max()


@pytest.mark.parametrize("form", FORMS)
def test_a_picture_is_the_same_in_whatever_form_it_was_saved(tmp_path, form):
    ink = np.zeros((32, 32), np.uint8)
    ink[4:16, 8:12] = 255
    found = read_image(save(ink, tmp_path / "x.png", form), 32, "grey")[0]
    paper, black = found.max(), found.min()
    assert (paper - black) * 0.225 > (0.45 if form == "colour" else 0.95)
    assert ((found < (paper + black) / 2).numpy() == (ink > 0)).mean() > 0.99


@pytest.mark.slow
def test_missing_and_damaged_pictures_are_counted_in_the_run_and_its_report(tmp_path):
    write(tmp_path / "data", 120, missing=7, damaged=2)
    recipe = tomllib.loads((EXAMPLES / "files" / "pictures.toml").read_text())
    recipe["program"] |= {"epochs": 1}
    quorate.run(recipe, data=tmp_path / "data", out=tmp_path / "run")
    notes = json.loads((tmp_path / "run" / "run.json").read_text())["data_notes"]
    assert [each.partition(":")[0] for each in notes] == [
        "111 images of 10 classes",
        "left out 7 missing images",
        "left out 2 damaged images",
        "12 images of uint16 are scaled alike, by pixel_range = [0, 65535]; 99 of 8 bits are read from 0 to 255",
    ]
    report = write_report([tmp_path / "run"], tmp_path / "report.html")
    assert "<li>left out 7 missing images: <code>0001.png</code>, <code>0013.png</code>" in report.read_text()


@pytest.mark.integration
def test_a_wrong_folder_is_refused_with_the_reason(folder):
    with pytest.raises(DataError) as error:
        images(data=folder, recipe_folder=folder, folder="al")
    assert error.value.hint == "did you mean `all`?"
    with pytest.raises(DataError, match="no folders with files such as"):
        images(data=folder, recipe_folder=folder, folder="all/red")


def test_an_image_is_judged_by_its_header_and_a_pipe_is_not_opened(tmp_path):
    (tmp_path / "huge.png").write_bytes(b"P6 20000 20000 255 ")
    os.mkfifo(tmp_path / "pipe.png")
    assert read_image(tmp_path / "huge.png", 8, "colour") == "too large"
    assert read_image(tmp_path / "pipe.png", 8, "colour") == "damaged"


def test_new_images_are_read_on_the_scale_of_the_training(tmp_path):
    for name, value in {"all/a/0": 1000, "all/a/1": 1000, "all/b/0": 3000, "all/b/1": 3000, "new/x/0": 2000}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((8, 8), value, dtype=np.uint16)).save(tmp_path / f"{name}.png")
    (tmp_path / "new" / "broken.png").write_bytes(b"\x89PNG cut short")
    (tmp_path / "new.csv").write_text("file\nnew/x/0.png\n")
    task = images(data=tmp_path, recipe_folder=tmp_path, folder="all", size=8, test=0.25)
    found = task.read_rows(tmp_path / "new")
    assert (found.keys, found.classes) == (["x/0.png"], ("a", "b"))
    assert found.notes[0] == "left out 1 damaged image: `broken.png`"
    torch.testing.assert_close(found.x[0], (task.train.x.amin(0) + task.train.x.amax(0)) / 2)
    assert torch.equal(task.read_rows(tmp_path / "new" / "x" / "0.png").x, found.x)
    with pytest.raises(DataError, match="holds no images"):  # so a request can't name a server's files
        task.read_rows(tmp_path / "new.csv")
