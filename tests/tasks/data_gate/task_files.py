"""Tiny data files for each built-in task, and the settings that read them."""

from __future__ import annotations

import struct

import numpy as np

from tests.tasks.data_gate.sites import table, ward, write

_LIBSVM = {"file": "rows", "test_file": "rows.t", "features": 2}, ["rows", "rows.t"], 8
_CLICKS = {"file": "ones", "test_file": "ones.t", "bits": 4}, ["ones", "ones.t"], 8
_RATINGS = {"file": "ratings.csv"}, ["ratings.csv"], 6
_PLAY = {"file": "play.txt", "length": 4}, ["play.txt"], 2
_MNIST = [f"mnist/{part}-{kind}-ubyte" for part in ("train", "t10k") for kind in ("images-idx3", "labels-idx1")]
_IMAGES, _TEXTS = ([f"{end}/{label}/{n}.{end}" for label in "ab" for n in range(3)] for end in ("png", "txt"))
SETTINGS = {
    "adult": ({"file": "adult", "test_file": "adult.t"}, ["adult", "adult.t"], 3),
    "cifar10": ({"file": "c.npz"}, ["c.npz"], 2),
    "clicks": _CLICKS,
    "images": ({"folder": "png", "size": 8}, _IMAGES, 5),
    "k_means": _LIBSVM,
    "language_model": ({"file": "txt/a/*", "test_file": "txt/b/*", "length": 4}, _TEXTS, 3),
    "logistic_regression": _LIBSVM,
    "mnist": ({}, _MNIST, 2),
    "movielens": _RATINGS,
    "movielens_user": _RATINGS,
    "shakespeare": _PLAY,
    "sparse_clicks": _CLICKS,
    "svm": _LIBSVM,
    "table": (table(test_file="new.csv"), ["ward.csv", "new.csv"], 20),
    "text": ({"folder": "txt"}, _TEXTS, 5),
    "tiny_gpt": _PLAY,
    "vertical_table": ({"file": "ward.csv", "label": "sick", "columns": {"a": ["age"]}}, ["ward.csv"], 16),
}
"""Of each task: its settings, the files that it reads, and the rows, speakers or files behind its training data."""


def write_task_files(folder):
    """Write the files that `SETTINGS` names, and return their folder."""
    adult = "39, Private, 7, Bachelors, 13, Divorced, Sales, Wife, White, Male, 0, 0, 40, Cuba, <=50K\n"
    images, labels = struct.pack(">4I", 0x803, 2, 28, 28) + bytes(2 * 784), struct.pack(">2I", 0x801, 2) + bytes(2)
    files = {
        **dict.fromkeys(["adult", "adult.t"], adult * 3),
        **dict.fromkeys(["rows", "rows.t"], "".join(f"{n % 2} 1:{n}\n" for n in range(8))),
        **dict.fromkeys(["ones", "ones.t"], "".join(f"{n % 2} {n}:1\n" for n in range(8))),
        **dict.fromkeys(["ward.csv", "new.csv"], ward()),
        **dict.fromkeys(_IMAGES, 9),
        **dict.fromkeys(_TEXTS, "a short letter"),
        **{name: images if "images" in name else labels for name in _MNIST},
        "ratings.csv": "userId,movieId,rating,timestamp\n" + "".join(f"{n % 2},{n},3,{n}\n" for n in range(8)),
        "play.txt": "".join(f"{name}:\n{'to be or not ' * 5}\n\n" for name in "AB"),
    }
    x, y = np.zeros((2, 32, 32, 3), np.uint8), np.zeros(2, np.uint8)
    np.savez(folder / "c.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    return write(folder, files)
