"""Files in the formats of the built-in tasks, from records.

Each record has a marker: the number of its person if the site's rules tell people apart, else its own number. All
inputs of a model follow from the marker alone, and differ between markers. So different inputs are different people.
"""

import csv
import io
import json
import random
import struct
from typing import NamedTuple

import numpy as np
import polars as pl
from PIL import Image

from quorate.tasks.readers import census, click_logs

MARKERS = 90
FIRST_LETTER = 33
"""A document for a language model repeats one letter: this code plus its marker."""
FEATURES = 4
"""Of LIBSVM's files."""


class Record(NamedTuple):
    """A row, a document or a file.

    Args:
        label: "yes", "no", or "" for a blank one.
        variant: 0, or 1 in the second run of a case if the record is forbidden.
    """

    marker: int
    person: int
    label: str
    variant: int

    def random(self):
        return random.Random(2 * self.marker + self.variant)

    def pixels(self, *shape):
        return np.frombuffer(self.random().randbytes(int(np.prod(shape))), np.uint8).reshape(shape)


def table_row(record, text):
    """Return a row of a table. `site.toml` renames `Gewicht` and `Dx`, and has `remark` ignored."""
    marker = record.marker + record.variant / 4
    return {
        "patient": f"P{record.person:03}",
        "age": 20.25 + marker,
        "ward": ("east", "west")[(record.marker + record.variant) % 2],
        "Gewicht": 50.5 + marker * 7 % 40,
        "income": 1000.5 + marker * 37 % 90,
        "Dx": ("flu", "gout")[record.marker // 2 % 2],
        "remark": ("calm", "upset")[record.marker // 3 % 2],
        "extra": 0.5 + marker % 7,
        "text": text,
        "label": record.label or None,
    }


def words(record):
    return f"w{record.marker} {('good', 'bad')[record.variant]} day"


def letters(record, length):
    return chr(FIRST_LETTER + record.marker) * (length + 3 * record.variant)


def census_row(record):
    draw = record.random()
    row = {name: draw.choice(census.CATEGORIES.get(name, range(1, 60))) for name in census.COLUMNS}
    return row | {"income": ">50K" if record.label == "yes" else "<=50K"}


def click_row(record):
    draw = record.random()
    counts = {name: draw.randrange(50) for name in click_logs.COUNTS}
    categories = {name: f"{draw.getrandbits(32):08x}" for name in click_logs.CATEGORIES}
    return {"Id": record.marker, "Label": int(record.label == "yes"), **counts, **categories}


def rating_rows(records):
    return [
        {
            "userId": each.person + 1,
            "movieId": each.marker + 1,
            "rating": 2 + 2 * (each.label == "yes") + each.variant,
            "timestamp": 1000 + place,
        }
        for place, each in enumerate(records)
    ]


def table(rows, suffix):
    """Return rows as the content of a file."""
    if suffix == ".jsonl":
        return "".join(json.dumps(row) + "\n" for row in rows).encode()
    if suffix in (".parquet", ".xlsx"):
        frame, content = pl.DataFrame(rows, infer_schema_length=None), io.BytesIO()
        frame.write_parquet(content) if suffix == ".parquet" else frame.write_excel(content, worksheet="rows")
        return content.getvalue()
    text = io.StringIO()
    writer = csv.DictWriter(text, list(rows[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue().encode()


def libsvm(records):
    def line(record):
        draw = record.random()
        entries = " ".join(f"{place + 1}:{draw.random():.4f}" for place in range(FEATURES))
        return f"{1 if record.label == 'yes' else -1} {entries}\n"

    return "".join(map(line, records)).encode()


def play(records):
    """Return a play in which each record is a speaker's line; only the first is long enough for a test sequence."""
    lines = (each.random().choices("abcdefgh", k=9 if place else 60) for place, each in enumerate(records))
    return "".join(f"S{place}:\n{''.join(line)}\n\n" for place, line in enumerate(lines)).encode()


def _classes(records):
    return np.array([each.label == "yes" for each in records], np.uint8)


def cifar(records):
    """Return an archive whose last third is for the test."""
    x, y, content = np.stack([each.pixels(32, 32, 3) for each in records]), _classes(records), io.BytesIO()
    first = 2 * len(x) // 3
    np.savez(content, x_train=x[:first], y_train=y[:first], x_test=x[first:], y_test=y[first:])
    return content.getvalue()


def mnist(records):
    """Return the four files of a folder by name; the last third is for the test."""
    first, found = 2 * len(records) // 3, {}
    for name, part in (("train", records[:first]), ("t10k", records[first:])):
        pixels = b"".join(each.pixels(28, 28).tobytes() for each in part)
        found[f"{name}-images-idx3-ubyte"] = struct.pack(">4I", 0x803, len(part), 28, 28) + pixels
        found[f"{name}-labels-idx1-ubyte"] = struct.pack(">2I", 0x801, len(part)) + _classes(part).tobytes()
    return found


def image(record):
    content = io.BytesIO()
    Image.fromarray(record.pixels(8, 8, 3)).save(content, "png")
    return content.getvalue()
