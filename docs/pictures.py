"""Makes the pictures of the manual again: `python docs/pictures.py`, or `python docs/pictures.py NAME...` for some.

The commands are those above the pictures in `docs/gallery.md`, and those in `STUDIES`. Each is run in a temporary
folder; then Chromium draws one section of the report, and Pillow reduces the colours. Neither belongs to the package.
The README's chart, `speed-up`, is drawn from stored benchmark results, and needs neither.
"""

from __future__ import annotations

import html
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from difflib import get_close_matches
from pathlib import Path

from quorate.runs.report.svg import open_axes, render_svg

ROOT = Path(__file__).resolve().parents[1]
PAGE, IMAGES = ROOT / "docs" / "gallery.md", ROOT / "docs" / "images"

SECTIONS = {
    "timeline": ("report.html", "Timeline of the workers"),
    "architectures": ("comparison.html", "Time and traffic until accuracy 0.95"),
    "advice": ("advice.html", "Trade-off"),
    "updates": ("report.html", "Magnitudes of the update's entries"),
    "pipeline": ("report.html", "Schedule of the pipeline"),
    "traffic": ("report.html", "Traffic between workers"),
    "labels": ("report.html", "Labels of the clients"),
    "clients": ("report.html", "Results by client: accuracy"),
    "attacks": ("attacks.html", "Accuracy with dirichlet 0.3 data"),
    "privacy-audit": ("audit.html", "server: an image of a client"),
    "forest-heart": ("report.html", "Odds ratios"),
    "forest-readmission": ("report.html", "Odds ratios"),
}
"""The report that a picture is from, and the heading of its section."""

STUDIES = {
    "forest-heart": ("studies.md", """sh -c 'cp site.toml "$QUORATE_DATA"/heart/processed.*.data all'"""),
    "forest-readmission": ("tutorials/four-hospitals.md", "sh -c 'python write_tables.py && cp */*.csv all'"),
}
"""Pictures of a page's `study.toml`: the page, and the command that puts the study's tables into the folder `all`."""

SPEED_UP = ROOT / "docs" / "diagrams" / "speed-up.svg"
SIZES = (2, 4, 8, 16)
DASHES = {4: "solid", 0.4: "dashed"}
"""The line of each budget in bits."""

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
WIDTH, HEIGHT = 900, 1600  # of the browser's window, in pixels; the empty rest is cut off
MARGIN, COLOURS = 8, 256

STYLE = """
body { background: white; } main { padding: 0 8px; max-width: none; } section { border: 0; padding: 0; margin: 0; }
h2, .scroll ~ .reading, .modebar-container, .save, .study details { display: none; } .narrow { margin: auto; }
"""
ALONE = """
const found = [...document.querySelectorAll("section")].find(each => each.querySelector("h2")?.textContent === %s);
const main = document.querySelector("main");
main.replaceChildren(...main.querySelectorAll("style"), found);
"""


class Problem(Exception):
    """What is wrong, and in a second line what to do."""


def commands(page: str) -> dict[str, list[str]]:
    """Return the commands above each picture of the page, by its name."""
    found, above = dict[str, list[str]](), list[str]()
    for block, name in re.findall(r"^```sh\n(.*?)^```$|\]\(images/([\w-]+)\.png\)", page, re.MULTILINE | re.DOTALL):
        if name:
            found[name], above = above, []
        else:
            above = [*above, *block.replace("\\\n", " ").splitlines()]
    return found


def all_commands() -> dict[str, list[str]]:
    """Return the commands of every picture, by its name."""
    found = commands(PAGE.read_text(encoding="utf-8"))
    for name, (_, collect_tables) in STUDIES.items():
        found[name] = ["mkdir all", collect_tables, "quorate run study.toml --data all"]
    return found


def write_listings(page: Path, folder: Path) -> None:
    """Write the files that a page shows: the blocks whose first line is a comment with a file name."""
    listing = re.compile(r"^```\w+\n(# (\w+\.\w+)\n.*?)^```$", re.MULTILINE | re.DOTALL)
    for text, name in listing.findall(page.read_text(encoding="utf-8")):
        (folder / name).write_text(text, encoding="utf-8")


def only(report: str, title: str) -> str:
    """Return a report that shows a single section, without its heading and explanation.

    Raises:
        Problem: if it has no such section.
    """
    titles = dict.fromkeys(map(html.unescape, re.findall(r"<h2>([^<]*)</h2>", report)))
    if title not in titles:
        there = ", ".join(f"`{each}`" for each in titles)
        raise Problem(
            f"the report has no section `{title}`\nhint: change `SECTIONS` in docs/pictures.py; there are {there}"
        )
    # Before the page's own script, which draws what is there.
    head, end, rest = report.rpartition("</main>")
    return f"{head}{end}<style>{STYLE}</style><script>{ALONE % json.dumps(title)}</script>{rest}"


def photograph(page: Path, browser: str) -> bytes:
    """Return what a browser shows of a page, as a PNG.

    Raises:
        Problem: if the browser fails.
    """
    with tempfile.TemporaryDirectory() as folder:
        image = Path(folder, "page.png")
        options = [
            *("--headless", "--disable-gpu", "--hide-scrollbars", "--no-first-run", "--virtual-time-budget=5000"),
            *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
            *("--host-resolver-rules=MAP * ~NOTFOUND", f"--user-data-dir={folder}/profile"),
            *(f"--window-size={WIDTH},{HEIGHT}", f"--screenshot={image}"),
            *(["--no-sandbox"] if os.geteuid() == 0 else []),  # root can't have one
        ]
        done = subprocess.run([browser, *options, page.resolve().as_uri()], capture_output=True, text=True, check=False)
        if not image.exists():
            raise Problem(
                f"{browser} has made no picture, and ended with status {done.returncode}:\n{done.stderr[-1000:]}"
            )
        return image.read_bytes()


def reduced(image: bytes) -> bytes:
    """Return a PNG without the empty space below its content, and with few colours."""
    from PIL import Image, ImageChops

    whole = Image.open(io.BytesIO(image)).convert("RGB")
    box = ImageChops.difference(whole, Image.new("RGB", whole.size, "white")).getbbox()
    if box is None:
        raise Problem("the picture is empty")
    cut = whole.crop((0, max(box[1] - MARGIN, 0), whole.width, min(box[3] + MARGIN, whole.height)))
    written = io.BytesIO()
    cut.quantize(COLOURS, Image.Quantize.MEDIANCUT, dither=Image.Dither.NONE).save(written, "PNG", optimize=True)
    return written.getvalue()


def make(name: str, typed: list[str], browser: str) -> None:
    """Run a picture's commands, and write it.

    Raises:
        Problem: if a command fails, or its report has no such section.
    """
    file, title = SECTIONS[name]
    paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    with tempfile.TemporaryDirectory() as folder:
        if name in STUDIES:
            write_listings(ROOT / "docs" / STUDIES[name][0], Path(folder))
        for line in typed:
            print(f"{name}: {line}", flush=True)
            words = shlex.split(line.replace("--data FOLDER", ""), comments=True)  # that of QUORATE_DATA
            python = [sys.executable, "-m"] if words[0] == "quorate" else []
            done = subprocess.run([*python, *words], cwd=folder, env=os.environ | {"PYTHONPATH": paths}, check=False)
            if done.returncode:
                raise Problem(f"`{line}` failed with status {done.returncode}")
        reports = sorted(Path(folder).rglob(file), key=lambda path: len(path.parts))
        if not reports:
            raise Problem(f"`{typed[-1]}` has written no {file}")
        page = Path(folder, "picture.html")
        page.write_text(only(reports[0].read_text(encoding="utf-8"), title), encoding="utf-8")
        image = reduced(photograph(page, browser))
    to = IMAGES / f"{name}.png"
    to.write_bytes(image)
    print(f"{name}: {to.relative_to(ROOT)}, {len(image) / 1000:.0f} kB", flush=True)


def read_gains(bits: float) -> list[float]:
    """Return the simulated speed-up of each number of machines."""
    runs = json.loads((ROOT / "benchmarks" / "results" / "unequal_machines.json").read_text(encoding="utf-8"))
    values = {each["figure"]: each["value"] for run in runs for each in run["figures"]}
    return [values[f"{size} at {bits:g} bits: ratings"] for size in SIZES]


def describe_speed_up() -> str:
    """Return the numbers of the chart as text."""
    lines = [f"at {bits:g} bits: {', '.join(f'{each:.2f}' for each in read_gains(bits))}" for bits in DASHES]
    return f"Speed-up of {', '.join(map(str, SIZES))} machines {'; '.join(lines)}."


def draw_speed_up() -> str:
    """Return the chart of the README and the manual as SVG."""
    title = "Speed-up over one machine, with split_work"
    note = "A small recommender, one seed; some runs ended up to 0.2 % worse. Simulated: real runs gain less."
    with open_axes(600, 220) as axes:
        for bits, dashes in DASHES.items():
            axes.plot([1, *read_gains(bits)], color="#2f6fae", linestyle=dashes, label=f"700 steps, {bits:g} bits")
        axes.set_xticks(range(len(SIZES) + 1), map(str, (1, *SIZES)))
        axes.set_xlabel("machines")
        axes.set_title(title, loc="left", weight="bold")
        axes.grid(axis="y")
        axes.legend()
        axes.text(0, -0.27, note, color="#555555", transform=axes.transAxes)
        svg = str(render_svg(axes, title, describe_speed_up()))
    return svg.replace("<svg ", '<svg style="background: white" ', 1) + "\n"  # also on dark pages


def main(names: list[str]) -> None:
    """Make the named pictures, or all.

    Raises:
        Problem: if there is no such picture, or a tool is missing.
    """
    typed = all_commands()
    known = [*typed, SPEED_UP.stem]
    for name in names:
        if name not in known:
            near = get_close_matches(name, known, 1)
            hint = f"did you mean `{near[0]}`?" if near else f"there are {', '.join(known)}"
            raise Problem(f"there is no picture `{name}`\nhint: {hint}")
    names = names or known
    if SPEED_UP.stem in names:
        SPEED_UP.write_text(draw_speed_up(), encoding="utf-8")
    from_reports = [name for name in names if name in typed]
    if not from_reports:
        return
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        raise Problem("pictures are taken with Chromium, which is not installed\nhint: apt-get install chromium")
    try:
        import PIL  # noqa: F401
    except ImportError:
        raise Problem("pictures are reduced with Pillow, which is not installed\nhint: pip install pillow") from None
    for name in from_reports:
        make(name, typed[name], browser)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except Problem as problem:
        sys.exit(f"error: {problem}")
    except KeyboardInterrupt:
        sys.exit(130)
