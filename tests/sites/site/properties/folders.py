"""A site's data folder, in two variants that differ only in what the site's rules forbid.

Files, where BASE is "" or "public/":
    BASEset1, BASEset2, BASEset3: allowed by all rules; the first is the main one, the last is for tests.
    BASEset4: a link to private/set1. BASEset5: a link to BASEset1.
    BASEset_staff: forbidden by the rule `BASEset?`.
    private/, and the file that the task reads by default: forbidden by each rule `files`.

Tasks that read a folder have the folders `public`, `tests` and `private`, with a folder for each class.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from tests.sites.site.properties import formats
from tests.sites.site.properties.choices import Choices
from tests.sites.site.properties.formats import Record

SITE_FILE = """
[columns.weight]
from = "Gewicht"
[columns.diagnosis]
from = "Dx"
[columns.remark]
kind = "ignore"
"""
HEADINGS = {"weight": "Gewicht", "diagnosis": "Dx"}
_OTHER_CELLS = {
    "numbers": lambda number: 7e5 + 13.5 * number,
    "categories": lambda number: ("MARKER-A", "MARKER-B", "MARKER-C")[number % 3],
    "texts": lambda number: f'MARKER {number}; "M\u00fcller", ' + "x;" * (number % 30),
    "mixed": lambda number: ("1,5", "05/10/2024", "<5", "2.000", None)[number % 5],
    "blank": lambda number: None,
}
OTHER_CELLS = tuple(_OTHER_CELLS)
FIXED_COLUMNS = {  # by format: a column that rules may forbid, and its other value
    "census": ("race", lambda row: "White" if row["race"] == "Other" else "Other"),
    "clicks": ("C1", lambda row: "0000beef"),
    "ratings": ("timestamp", lambda row: 5000 - row["timestamp"]),
}


@dataclass(frozen=True)
class Folder:
    """The plan of a data folder.

    Args:
        format: of the files; see `_content`. "folders" and "mnist" are folders of files.
        suffix: of the files.
        default: the file that the task reads if the recipe names none.
        rows: of the main file.
        repeats: rows of each person; the first person has twice as many, if they are several.
        by_person: whether markers stand for people, or for records.
        blank: share of the records without a label.
        files: which ones the rules allow: "all", "pattern" or "folder".
        forbidden: headings of the forbidden columns.
        other_cells: what they hold in the second variant.
        other_files: how forbidden files differ in the second variant: "values", "length" or "damaged".
        site_file: where `site.toml` is: "root", or "beside" each table.
        letters: of each document for a language model.
        trap: an allowed folder or table leads to a forbidden file.
    """

    task: str
    format: str
    suffix: str
    default: str
    base: str
    rows: int
    repeats: int
    by_person: bool
    blank: float
    files: str
    forbidden: tuple[str, ...]
    other_cells: str
    other_files: str
    site_file: str
    letters: int
    trap: bool

    def name(self, stem):
        return f"{self.base}{stem}{self.suffix}"

    def write(self, root, variant):
        """Create the folder, with the first (0) or second (1) variant of all that is forbidden."""
        hidden = variant if self.files != "all" else 0
        for name, content in self._files(variant, hidden).items():
            path = root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, Path):
                path.symlink_to(os.path.relpath(root / content, path.parent))
            else:
                path.write_bytes(content)
        root.mkdir(exist_ok=True)

    def _files(self, variant, hidden):
        """Return the content of each file by name, or the target of a link."""
        if self.format == "none":
            return {}
        main, second, test = self._records(0, self.rows), self._records(40, 12), self._records(52, 14)
        private = self._records(66, 24 if hidden and self.other_files == "length" else 18, hidden)
        if self.format == "mnist":
            folders = {"public": main, "tests": test, "private": private, "mnist": private}
            return {f"{at}/{name}": each for at, part in folders.items() for name, each in formats.mnist(part).items()}
        if self.format == "folders":
            return self._class_folders({"public": main, "tests": test, "private": private}, hidden)

        def content(records):
            is_damaged = records[0].variant and self.other_files == "damaged"
            return b"MARKER,\xff\n1,2,3\n" if is_damaged else self._content(records, variant)

        secret, staff = content(private), hidden if self.files == "pattern" else 0
        found = {self.name(f"set{number + 1}"): content(each) for number, each in enumerate((main, second, test))}
        found |= {
            self.name("set4"): Path(f"private/set1{self.suffix}"),
            self.name("set5"): Path(self.name("set1")),
            self.name("set_staff"): secret if staff == hidden else content(self._records(66, 18)),
            f"private/set1{self.suffix}": secret,
            f"private/{('adams', 'MARKER')[hidden]}{self.suffix}": secret,
            "private/notes.toml": f'[columns.{("age", "MARKER")[hidden]}]\nkind = "number"\nfactor = 2.0\n'.encode(),
        }
        if self.default:
            found[self.default] = secret
        if self.format == "table":
            folders = ("",) if self.site_file == "root" else (self.base, "private/")
            found |= {f"{each}site.toml": SITE_FILE.encode() for each in folders}
        if self.task == "images":
            found |= {self._image_of(each): formats.image(each) for each in (*main, *second, *test, *private)}
        return found

    def _records(self, first, count, variant=0):
        draw, found = Choices(first + variant), []
        for place in range(count):
            person = first + (max(0, place // self.repeats - 1) if self.repeats > 1 else place)
            label = "" if place > 3 and draw.chance(self.blank) else ("yes", "no")[(place + variant) % 2]
            found.append(Record(person if self.by_person else first + place, person, label, variant))
        return found

    def _class_folders(self, folders, hidden):
        found = {}
        for folder, records in folders.items():
            for place, each in enumerate(records):
                label = "MARKER" if each.variant and self.other_files != "values" and place < 6 else each.label or "no"
                content = formats.image(each) if self.task == "images" else formats.words(each).encode()
                found[f"{folder}/{label}/{place}{self.suffix}"] = content
        secret = Record(89, 89, "yes", hidden)
        found[f"private/yes/linked{self.suffix}"] = (
            formats.image(secret) if self.task == "images" else formats.words(secret).encode()
        )
        if self.trap:
            found[f"public/yes/link{self.suffix}"] = Path(f"private/yes/linked{self.suffix}")
        return found

    def _image_of(self, record):
        return f"{'private' if record.marker >= 66 else 'pictures'}/{record.marker}.png"

    def _text_of(self, record):
        if self.task == "images":
            return "private/66.png" if self.trap and record.marker == 1 else self._image_of(record)
        return formats.letters(record, self.letters) if self.task == "language_model" else formats.words(record)

    def _content(self, records, variant):
        if self.format == "documents":
            return "\n\n".join(map(self._text_of, records)).encode()
        if self.format in ("libsvm", "play", "cifar"):
            return getattr(formats, self.format)(records)
        if self.format == "ratings":
            rows = formats.rating_rows(records)
        elif self.format in FIXED_COLUMNS:
            rows = list(map(formats.census_row if self.format == "census" else formats.click_row, records))
        else:
            unused = {"extra", "text" if self.task == "table" else ""} - {*self.forbidden}  # each column takes time
            rows = [formats.table_row(each, self._text_of(each)) for each in records]
            rows = [{name: value for name, value in row.items() if name not in unused} for row in rows]
        if variant:
            rows = [self._with_other_cells(row, place) for place, row in enumerate(rows)]
        return formats.table(rows, self.suffix)

    def _with_other_cells(self, row, place):
        """Return a row with other values in forbidden columns. People get other names, and stay the same people."""
        if self.format in FIXED_COLUMNS:
            name, other = FIXED_COLUMNS[self.format]
            return row | {name: other(row)} if name in self.forbidden else row
        found = {}
        for name, value in row.items():
            if name == "patient" and name in self.forbidden:
                value = f"MARKER-{int(value[1:]) * 37 % 101}"
            elif name in self.forbidden:
                value = _OTHER_CELLS[self.other_cells](place)
            found["MARKER" if name == "extra" and name in self.forbidden else name] = value
        return found
