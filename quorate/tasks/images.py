"""Classify your own images: from a folder for each class, or from a table of files and labels.

Images of all sizes and colours are scaled to one size by their shorter side, and cut in the middle. Those that are
missing or damaged are left out, counted and named.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor, nn
from torch.nn import functional

from quorate.core import limits
from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Data, Task
from quorate.tasks.columns import measures
from quorate.tasks.columns.encoding import Feature, classified
from quorate.tasks.data.held_out import divided
from quorate.tasks.data.labelled_files import LabelledFiles, in_folders, in_table
from quorate.tasks.data_gate.gate import admit_file, get_gate
from quorate.tasks.data_gate.rules import DataRefused
from quorate.tasks.models import own_model
from quorate.tasks.readers import LIMIT

SUFFIXES = (".jpg", ".jpeg", ".png", ".gif", ".bmp", ".webp", ".tif", ".tiff")
MEAN, DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
"""Of the channels of ImageNet, by which most pretrained models expect their inputs to be scaled."""
_LARGE = 1 << 24  # pixels, above which images are decoded one at a time
_ONE_AT_A_TIME = threading.Lock()
_SHOWN = 3  # damaged files in a note
Colours = Literal["colour", "grey"]


def images(
    *,
    recipe_folder: Path,
    data: Path | None = None,
    folder: str = "",
    file: str | Sequence[str] = (),
    path: str = "file",
    target: str = "label",
    test_folder: str = "",
    test: float = 0.2,
    size: int = 64,
    colours: Colours = "colour",
    model: str = "cnn",
    features: Sequence[Mapping[str, Any]] = (),
) -> Task:
    """Classify images.

    Args:
        recipe_folder: where a model of your own is looked for.
        folder: below the data folder: it has a folder for each class, or the files that a table names.
        file: a table with a row for each image; (): the folders say the classes.
        path: the table's column with the names of the files.
        target: the table's column with the classes.
        test_folder: with a folder for each class, for the test; "": a share of the images is for the test.
        test: this share.
        size: height and width of the inputs, in pixels.
        colours: "colour", or "grey" for one channel.
        model: "cnn", with three convolutions; a pretrained one of `transformers`, such as "microsoft/resnet-50", which
            takes colour images of `size = 224`; or your own function: "net.py:Net" is called with the numbers of
            channels, pixels on a side, and classes.
        features: the classes; (): decided by the data, and stored with the run.

    Returns:
        A task with x (n, channels, size, size), float32, of mean 0 and variance 1 for usual photographs, and y (n,),
        int64.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if there are no images, or too many for memory.
    """
    if not 8 <= size <= 1024:
        raise RecipeError(f"`size` is a number of pixels from 8 to 1024; got {size}", "size = 64")
    given = in_table(data, file, path, target, folder) if file else in_folders(data, folder, SUFFIXES)
    answer, whole, notes = _read(given, next(map(Feature.model_validate, features), None), size, colours)
    x, y = whole.x, whole.y
    if test_folder:
        _, held_out, more = _read(in_folders(data, test_folder, SUFFIXES), answer, size, colours)
        train, notes = whole, [*notes, *more]
    else:
        train, held_out = (Data(x[part], y[part]).set_origins(whole.origins, part) for part in divided(len(x), test))
    return Task(
        model=partial(_build, model, x.shape[1], size, len(answer.categories), recipe_folder),
        loss=functional.cross_entropy,
        train=train,
        test=held_out,
        metrics=measures.of_classes(answer.categories),
        settled={"features": [answer.model_dump(mode="json", exclude_defaults=True)]},
        notes=notes,
    )


def _read(
    files: LabelledFiles, feature: Feature | None, size: int, colours: Colours
) -> tuple[Feature, Data, list[str]]:
    """Return the classes, the images (n, channels, size, size) that can be read with their classes, and notes."""
    answer, y, places = classified(files.labels, feature)
    channels = 3 if colours == "colour" else 1
    if len(y) * channels * size * size * 4 > LIMIT:
        raise DataError(f"{len(y)} images of {size} x {size} pixels take more than {LIMIT} bytes", "a smaller `size`")
    what = f"{len(y)} images of {size} x {size} pixels"
    limits.require_memory(what, len(y) * channels * size * size * 4, "a smaller `size`")
    x, lost, kept = torch.empty(len(y), channels, size, size), dict[str, list[str]](), list[int]()
    paths = [files.paths[place] for place in places.tolist()]
    gate = get_gate()
    for path in paths:
        admit_file(path)
    with ThreadPoolExecutor(torch.get_num_threads()) as pool:
        found = pool.map(partial(read_image, size=size, colours=colours), paths)
        for place, (path, image) in enumerate(zip(paths, found, strict=True)):
            if isinstance(image, str):
                lost.setdefault(image, []).append(f"`{path.name}`")
            else:
                x[len(kept)] = image
                kept.append(place)
    notes = [_left_out(reason, names) for reason, names in lost.items()]
    if not kept:
        raise DataError(
            f"none of {len(paths)} images can be read: {'; '.join(notes)}", "`folder` is where the files are"
        )
    notes = [*files.notes, f"{len(kept):,} images of {len(answer.categories)} classes", *notes]
    found_data = Data(x[: len(kept)], y[torch.tensor(kept)])
    if gate is not None and not gate.rules.person:  # several rows of a table may name the same image
        return answer, found_data.set_origins(gate.number_files([paths[place] for place in kept])), notes
    return answer, found_data.set_origins(files.labels.origins, places[torch.tensor(kept)]), notes


def _left_out(reason: str, names: Sequence[str]) -> str:
    more = ", ..." if len(names) > _SHOWN else ""
    return f"left out {len(names)} {reason} image{'s' * (len(names) > 1)}: {', '.join(names[:_SHOWN])}{more}"


def read_image(path: Path, size: int, colours: Colours) -> Tensor | str:
    """Return an image (channels, size, size), or why it can't be read.

    Raises:
        DataError: if it is within the limit of pixels, but can't be decoded in this machine's memory.
    """
    mode = "RGB" if colours == "colour" else "L"
    try:
        if path.exists() and not path.is_file():  # opening a pipe would block
            return "damaged"
        with warnings.catch_warnings(action="ignore"), Image.open(path) as image:
            if image.width * image.height > limits.IMAGE_PIXELS:
                return "too large"
            if image.format == "EPS":  # a program, which Pillow would have Ghostscript run
                return "damaged"
            image.draft(mode, (2 * size, 2 * size))  # JPEG files are decoded in a smaller size
            with _ONE_AT_A_TIME if image.width * image.height > _LARGE else nullcontext():
                pixels = _decode(image, mode, size)
    except Image.DecompressionBombError:
        return "too large"
    except MemoryError as error:  # leaving it out would make the data depend on the machine
        raise DataError(f"`{path}` is too large for this machine's memory", "save it with fewer pixels") from error
    except DataRefused:
        raise
    except FileNotFoundError:
        return "missing"
    except Exception:  # decoders raise all kinds of errors
        return "damaged"
    x = torch.from_numpy(pixels.reshape(size, size, -1).copy()).permute(2, 0, 1).float() / 255
    mean, deviation = (torch.tensor(each)[: len(x), None, None] for each in (MEAN, DEVIATION))
    return (x - mean) / deviation


def _decode(image: Image.Image, mode: str, size: int) -> np.ndarray:
    """Return the pixels (size, size) or (size, size, 3) of an image's first frame."""
    ImageOps.exif_transpose(image, in_place=True)
    opaque = _opaque(image)
    converted = opaque if opaque.mode == mode else opaque.convert(mode)
    return np.asarray(ImageOps.fit(converted, (size, size), Image.Resampling.BILINEAR))


def _opaque(image: Image.Image) -> Image.Image:
    """Return an image of 8 bits without transparency: on white, as it is printed.

    Pillow would show the colour below transparent pixels, which is often black, and cut off numbers above 255. Source:
    its documentation, "Concepts", section "Modes".
    """
    if image.mode.startswith(("I", "F")):
        pixels = np.asarray(image, dtype=np.float32)
        most = 1.0 if image.mode == "F" and pixels.max() <= 1 else 255.0 if image.mode == "F" else 65535.0
        return Image.fromarray((pixels * (255 / most)).clip(0, 255).astype(np.uint8))
    if not image.has_transparency_data:
        return image
    with_alpha = image.convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), with_alpha)


def _build(model: str, channels: int, size: int, classes: int, folder: Path) -> nn.Module:
    """Return a new model, (n, channels, size, size) -> (n, classes)."""
    if ":" in model:
        return own_model(model, folder, channels, size, classes)
    if model != "cnn":
        from quorate.tasks.models.pretrained import classifier

        return classifier(model, "AutoModelForImageClassification", classes)
    return nn.Sequential(
        nn.Conv2d(channels, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(64, 128, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(4),
        nn.Flatten(),
        nn.Linear(128 * 16, 96),
        nn.ReLU(),
        nn.Linear(96, classes),
    )
