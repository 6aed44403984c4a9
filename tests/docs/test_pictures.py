"""The pictures of the manual are those that `docs/pictures.py` makes, and it takes them out of reports."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.runs.report.figures import Picture, empty_figure
from quorate.runs.report.page import render_page
from tests.docs.pages import File, session

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "docs" / "pictures.py"
PICTURES = runpy.run_path(str(SCRIPT))
BROWSER = next(filter(None, map(shutil.which, PICTURES["BROWSERS"])), None)


def size(image: bytes) -> tuple[int, int]:
    """Return the width and height of a PNG."""
    assert image[:8] == b"\x89PNG\r\n\x1a\n"
    return struct.unpack(">II", image[16:24])


def test_each_picture_has_a_command_and_a_section():
    typed = PICTURES["all_commands"]()
    assert list(typed) == list(PICTURES["SECTIONS"])
    assert [name for name, lines in typed.items() if not lines] == []


@pytest.mark.parametrize("name", PICTURES["STUDIES"])
def test_a_study_s_picture_is_made_from_the_files_of_its_page(name, tmp_path):
    page = ROOT / "docs" / PICTURES["STUDIES"][name][0]
    assert f"images/{name}.png" in page.read_text()
    PICTURES["write_listings"](page, tmp_path)
    shown = {each.name: each.text for each in session(page.read_text()) if isinstance(each, File)}
    assert "study.toml" in shown
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == shown


def test_all_pictures_of_the_manual_are_made_and_fit_into_a_page():
    images = {path.stem: path.read_bytes() for path in PICTURES["IMAGES"].iterdir()}
    assert images.keys() == PICTURES["SECTIONS"].keys()
    assert {name: size(image)[0] for name, image in images.items() if not 800 <= size(image)[0] <= 1000} == {}
    assert {name: len(image) for name, image in images.items() if len(image) >= 60_000} == {}


def test_the_readme_s_chart_shows_the_stored_results():
    description = f"<desc>{PICTURES['describe_speed_up']()}</desc>"  # the other bytes depend on matplotlib's version
    assert description in PICTURES["SPEED_UP"].read_text(), "run `python docs/pictures.py speed-up`"


def test_a_command_belongs_to_the_picture_below_it():
    first = "```sh\na \\\n--b\n```\n\n![x](images/one.png)\n\n"
    second = "```\nprinted\n```\n\n```sh\nc\nd\n```\n![](images/two.png)\n"
    assert PICTURES["commands"](first + second) == {"one": ["a  --b"], "two": ["c", "d"]}


def report() -> str:
    figure = empty_figure(height=200)
    figure.add_bar(x=[1, 2], y=[3, 4], marker_color="#ff0000")
    drawn = [Picture("Another", None, "Nothing."), Picture("Rows & columns", figure, "Two bars.")]
    return render_page("A report", content=drawn)


def test_a_missing_section_is_reported_with_those_that_exist():
    with pytest.raises(PICTURES["Problem"], match=r"no section `Rows`\n.*`Another`, `Rows & columns`"):
        PICTURES["only"](report(), "Rows")


@pytest.mark.integration
@pytest.mark.skipif(BROWSER is None, reason="needs Chromium")
def test_a_picture_shows_the_chart_alone(tmp_path):
    image = pytest.importorskip("PIL.Image", reason="needs `pip install pillow`")
    page = tmp_path / "page.html"
    page.write_text(PICTURES["only"](report(), "Rows & columns"))
    found = PICTURES["reduced"](PICTURES["photograph"](page, BROWSER))
    assert size(found)[0] == PICTURES["WIDTH"]
    assert 100 < size(found)[1] <= 200  # without heading and explanation
    (tmp_path / "found.png").write_bytes(found)
    colours = image.open(tmp_path / "found.png").convert("RGB").getcolors()
    assert max((number, colour) for number, colour in colours if colour != (255, 255, 255))[1] == (255, 0, 0)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "path", "expected"),
    [
        ("timelin", os.environ["PATH"], r"error: there is no picture `timelin`\nhint: did you mean `timeline`\?\n"),
        ("timeline", "", r"error: .* Chromium, which is not installed\nhint: apt-get install chromium\n"),
    ],
)
def test_mistakes_end_with_a_hint(name, path, expected):
    done = subprocess.run(
        [sys.executable, SCRIPT, name], env={"PATH": path}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert re.fullmatch(expected, done.stderr)
