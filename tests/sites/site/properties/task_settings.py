"""The format of each built-in task's data, and a generator for each of its settings.

A generator takes the choices and the plan of the data folder. None leaves the setting out.
"""

from itertools import count
from typing import NamedTuple

from tests.sites.site.properties.choices import Choices
from tests.sites.site.properties.formats import FEATURES

MODELS = {"text": "models/bert", "images": "models/resnet", "language_model": "models/gpt2"}
"""The folders of tiny pretrained models, by task."""
OWN_CODE = "net.py:Net"
_PLACES = count()


class Kind(NamedTuple):
    """A task.

    Args:
        weight: how often it is drawn.
        formats: pairs of a format of `Folder` and a suffix.
        settings: their generators, by name.
        default: the file that it reads if the recipe names none.
        trains: whether sites can train it at all.
    """

    weight: float
    formats: tuple
    settings: dict
    default: str = ""
    trains: bool = True


def one(*usual, rare=()):
    return lambda draw, folder: draw.one(*usual, rare=rare)


def _other_file(draw, folder):
    """Return a name that may lead to a forbidden file."""
    private = f"private/set1{folder.suffix}"
    names = (folder.name("set4"), folder.name("set_staff"), private, f"./{private}", f"public/../{private}")
    return draw.one(*names, folder.name("missing"), None)


def file(draw, folder):
    return _other_file(draw, folder) if draw.chance(0.08) else folder.name(draw.one("set1", "set1", "set5"))


def test_file(draw, folder):
    return _other_file(draw, folder) if draw.chance(0.06) else folder.name("set3")


def files(draw, folder):
    """Return a name, several, or a pattern."""
    if folder.format == "folders":
        return None
    if draw.chance(0.8):
        return file(draw, folder) or folder.name("set1")
    first, second, link = (folder.name(each) for each in ("set1", "set2", "set5"))
    patterns = (folder.name("set?"), folder.name("set*"), folder.name("*"), f"*/*{folder.suffix}", "private/*")
    return draw.one([first, second], [first, second], [first, first], [first, link], folder.name("set[12]"), *patterns)


def test_files(draw, folder):
    return test_file(draw, folder) if folder.format != "folders" and draw.chance(0.3) else None


def class_folder(draw, folder):
    if folder.format != "folders":
        return draw.one(None, rare=("private",))
    return draw.one(None, ".", "private", "public/..") if draw.chance(0.15) else "public"


def column(usual):
    """Return a generator of a column's name, which is rarely that of a forbidden one."""

    def generate(draw, folder):
        forbidden = [each for each in folder.forbidden if each != "extra"]
        names = [*forbidden, *map(str.upper, forbidden), *(["diagnosis"] if "Dx" in forbidden else [])]
        return draw.one(*usual, rare=names)

    return generate


def seldom(generate):
    """Return a generator that mostly leaves its setting out, and changes no other choice of a case."""

    def generate_seldom(draw, folder):
        own = Choices(repr((draw.getstate(), place)))
        return generate(own, folder) if own.chance(0.08) else None

    place = next(_PLACES)
    return generate_seldom


CLASSES = {"name": "label", "kind": "category", "categories": ["no", "yes"]}
AGE = {"name": "age", "kind": "number", "center": 60.0, "scale": 30.0}
OTHER_FEATURES = (
    {"name": "income", "kind": "number", "center": 1000.0, "scale": 50.0},
    {"name": "diagnosis", "kind": "category", "categories": ["flu", "gout"]},
    {"name": "Dx", "kind": "category", "categories": ["flu", "gout"]},
    {"name": "remark", "kind": "category", "categories": ["calm", "upset"]},
)


def table_features(draw, folder):
    """Return features that include `age`, which tells markers apart."""
    ward = {"name": "ward", "kind": "category", "categories": ["east", "west"]}
    weight = {"name": "weight", "kind": "number", "center": 70.0, "scale": 10.0}
    return [AGE, draw.choice(OTHER_FEATURES) if draw.chance(0.08) else draw.one(ward, weight), CLASSES]


def _lora(draw, folder):
    return draw.one(None, {"r": 2}, {"r": 2, "a": "frozen", "targets": ["c_attn"]})


COMMON = {
    "weights": lambda draw, folder: "private/weights.safetensors" if draw.chance(0.01) else None,
    "skip": one(None, rare=(True,)),
    "validation": one(None, rare=(0.1, 0.5, 0.9)),
    "validation_share": one(None, rare=(0.2,)),
}
"""The settings of all tasks."""

_SHARE = one(None, 0.3, 0.35, rare=(0.01, 0.5, 0.9))
_L2 = one(None, 0.0, 0.01)
_TABLES = (*[("table", ".csv")] * 8, ("table", ".parquet"), ("table", ".xlsx"))
_TABLE_FILE = {
    "sheet": lambda draw, folder: draw.one(None, "rows", rare=("other",)) if folder.suffix == ".xlsx" else None,
    "encoding": one(None, rare=("utf-8", "cp1250")),
    "site": lambda draw, folder: draw.one("none.toml", "private/notes.toml") if draw.chance(0.05) else None,
}
_LINEAR = {
    "file": lambda draw, folder: "generated" if draw.chance(0.1) else file(draw, folder),
    "test_file": test_file,
    "features": one(FEATURES, FEATURES + 2, rare=(2,)),
    "l2": _L2,
    "samples": one(8, 40),
    "dtype": one(None, "float32"),
}
_CLICKS = {
    "file": file,
    "test_file": lambda draw, folder: draw.one(None, test_file(draw, folder)),
    "model": one(None, "logistic_regression"),
    "bits": one(8, 9),
    "factors": one(1, 2),
    "l2": _L2,
}
_RATINGS = {"file": file, "dimension": one(1, 2), "l2": _L2, "test_ratings": one(None, 2)}
_LIBSVM, _PLAY, _NONE = (("libsvm", ".txt"),), (("play", ".txt"),), (("none", ""),)
_CRITEO, _MOVIELENS = "clicks/criteo-tiny/train.tiny.csv", "movielens/ratings.csv"
_SHAKESPEARE = "shakespeare/tiny_shakespeare.txt"

TASKS = {
    "table": Kind(
        28,
        _TABLES,
        {
            "file": files,
            "target": column(("label", "label", "label", "weight")),
            "test_file": test_files,
            "test": _SHARE,
            "owner": column((None, None, None, "ward")),
            "model": one("linear", "mlp", rare=(None, OWN_CODE)),
            "hidden": one(2, 4),
            "regression": lambda draw, folder: None,  # only an evaluation has it
            "init_gain": lambda draw, folder: None,  # it only scales initial weights
            "l2": _L2,
            "categories": one(None, {"label": ["no", "yes"]}, rare=({"diagnosis": ["flu"]}, {"income": ["1"]})),
            "features": lambda draw, folder: table_features(draw, folder) if draw.chance(0.5) else None,
            "predictors": seldom(lambda draw, folder: ["age", column(("ward",))(draw, folder)]),
            "rows": seldom(lambda draw, folder: {column(("age",))(draw, folder): {"missing": False}}),
            "group": seldom(column(("patient",))),
            "time": seldom(column(("weight",))),
            "event": seldom(one("no")),
            "threshold": seldom(one(0.2)),
            "class_weights": seldom(one("balanced", {"yes": 2.0})),
            "split_seed": seldom(one(1)),
            # Training programs refuse these; tests/conformance/studies offers them to sites with rules.
            **dict.fromkeys(("formula", "entry", "plan", "subgroup"), lambda draw, folder: None),
            "preprocessing": seldom(one("0.3")),
            "independent_rows": lambda draw, folder: True,  # or a site without the rule `person` would only refuse
            **_TABLE_FILE,
        },
    ),
    "text": Kind(
        9,
        (*_TABLES, *[("folders", ".txt")] * 7),
        {
            "file": files,
            "column": column((None, "text")),
            "target": column((None, "label")),
            "folder": class_folder,
            "test_file": test_files,
            "test": _SHARE,
            "length": one(None, 4),
            "model": one(*[None] * 5, MODELS["text"], rare=("words", OWN_CODE)),
            "width": one(1),
            "classes": one(None, ["no", "yes"]),
            "features": one(None, [CLASSES]),
        },
    ),
    "images": Kind(
        6,
        (("table", ".csv"), ("folders", ".png")),
        {
            "folder": class_folder,
            "file": files,
            "path": column(("text",)),
            "target": column((None, "label")),
            "test_folder": lambda draw, folder: (
                draw.one(None, "tests", rare=("private",)) if folder.format == "folders" else None
            ),
            "test": _SHARE,
            "size": one(8, 9),
            "colours": one(None, None, "grey"),
            "pixel_range": one(None, None, [0, 4095]),
            "preprocessing": one(None, rare=("0.3",)),
            "classes": one(None, ["no", "yes"]),
            "model": one(*[None] * 5, MODELS["images"], rare=("cnn", OWN_CODE)),
            "features": one(None, [CLASSES]),
        },
    ),
    "language_model": Kind(
        9,
        (("table", ".csv"), ("table", ".parquet"), ("records", ".jsonl"), ("documents", ".txt")),
        {
            "file": files,
            "column": column((None, "text")),
            "prompt": column((None,)),
            "format": one(None, "text", rare=("chat",)),
            "separator": lambda draw, folder: draw.one("\n\n", rare=(None,)) if folder.suffix == ".txt" else None,
            "owner": column((None, None, "ward")),
            "test_file": test_files,
            "test": _SHARE,
            "length": one(12, 24),
            "unit": one(None, "document"),
            "model": one(*[None] * 5, MODELS["language_model"]),
            "layers": one(1),
            "width": one(4, 8),
            "heads": one(1, 2),
            "dropout": one(None, 0.1),
            "lora": _lora,
            "quantize": one(None, rare=("nf4",)),
        },
    ),
    "adult": Kind(
        3,
        (("census", ".csv"),),
        {"file": file, "test_file": test_file, "institution": one(None, "education"), "hidden": one(0, 2)},
        "adult/adult.data",
    ),
    "cifar10": Kind(
        1,
        (("cifar", ".npz"),),
        {
            "file": file,
            "model": one("resnet", rare=("cnn",)),
            "width": one(4),
            "normalization": one(None, "batch"),
            "preactivation": one(None, True),
        },
        "cifar10/cifar10_jpeg_12k.npz",
    ),
    "mnist": Kind(
        1,
        (("mnist", ""),),
        {
            "folder": one("public", "public", "public", "private", None),
            "model": one(None, rare=("mlp", "cnn")),
            "standardize": one(None, True),
        },
    ),
    "clicks": Kind(3, (("clicks", ".csv"),), _CLICKS, _CRITEO),
    "movielens": Kind(2, (("ratings", ".csv"),), _RATINGS, _MOVIELENS),
    "movielens_user": Kind(2, (("ratings", ".csv"),), _RATINGS, _MOVIELENS),
    "logistic_regression": Kind(4, _LIBSVM, _LINEAR, "libsvm/a9a"),
    "svm": Kind(3, _LIBSVM, _LINEAR | {"squared": one(None, False)}, "libsvm/a9a"),
    "k_means": Kind(3, _LIBSVM, _LINEAR | {"clusters": one(2, 3)}, "libsvm/a9a"),
    "shakespeare": Kind(
        1.5,
        _PLAY,
        {
            "file": file,
            "length": one(6, 8),
            "embedding": one(2),
            "hidden": one(2),
            "speakers": one(None, 20, rare=(1,)),
        },
        _SHAKESPEARE,
    ),
    "tiny_gpt": Kind(
        1.5,
        _PLAY,
        {
            "file": file,
            "layers": one(1),
            "width": one(4),
            "heads": one(1, 2),
            "length": one(6, 8),
            "dropout": one(None, 0.1),
            "tied": one(None, False),
            "test_sequences": one(None, 1),
        },
        _SHAKESPEARE,
    ),
    "breast_cancer": Kind(0.1, _NONE, {"hidden": one(2)}),
    "digits": Kind(0.6, _NONE, {"hidden": one(2)}),
    "digits_cnn": Kind(0.3, _NONE, {}),
    "sparse_clicks": Kind(0.5, (("clicks", ".csv"),), _CLICKS, _CRITEO, trains=False),
    "streamed_clicks": Kind(
        0,  # refused at any site before it reads a file
        (("clicks", ".csv"),),
        _CLICKS
        | {"test_rows": one(None, 2), "label": one(None, "Label"), "scales": one(None, {"I1": [0.0, 1.0]})}
        | {name: one(None, ["I1"]) for name in ("numbers", "categories", "ignore", "columns")},
        trains=False,
    ),
    "script": Kind(
        0.5,
        _NONE,
        {
            "file": one("script.py", "os", "quorate.tasks.digits"),
            "model": one(None, "net"),
            "train": one(None, "rows"),
            "validation_data": one(None, "rows"),
            "test": one(None, "rows"),
            "loss": one(None, "mse_loss"),
            "metrics": one(None, []),
        },
        trains=False,
    ),
    "vertical_table": Kind(
        0.5,
        (("table", ".csv"),),
        {
            "columns": one({"a": ["age"], "b": ["income"], "c": ["ward"]}, {"a": ["age"], "b": ["Dx"]}),
            "label": column(("label",)),
            "key": column((None, "patient")),
            "file": file,
            "header": one(None, rare=(list("abcdefghij"),)),
            "text": one(None, ["income"]),
            "classes": one(None, 3),
            "test": _SHARE,
            "bins": one(2, 4),
            "hidden": one(2),
            **_TABLE_FILE,
        },
        trains=False,
    ),
}


def generate(name, draw, folder):
    """Return the [task] table of a recipe."""
    task = {key: each(draw, folder) for key, each in (TASKS[name].settings | COMMON).items()}
    if name == "language_model" and task["model"] is None and not draw.chance(0.03):
        task["lora"] = None  # adapters need a pretrained model
    return {"name": name, **{key: value for key, value in task.items() if value is not None}}
