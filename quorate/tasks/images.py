"""Classify your own images: from a folder for each class, or from a table of files and labels.

For a pretrained model, its own image processor prepares the images. For other models, they are resized by their shorter
side and center-cropped. Missing or damaged images are left out, counted and named.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError, MissingFile, RecipeError
from quorate.core.files import write_json
from quorate.core.registry import ADDED
from quorate.tasks import Data, Task, TaskProperties
from quorate.tasks.columns import measures
from quorate.tasks.columns.encoding import Feature, build_classes, encode_labels
from quorate.tasks.data.absent import AbsentData, require_wanted
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.data.labelled_files import LabelledFiles, list_class_folders, list_files_from_table, list_unlabelled
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.data_gate.gate import get_gate
from quorate.tasks.models import own_model
from quorate.tasks.vision.pixel_range import check_range
from quorate.tasks.vision.reading import Reader, read_images
from quorate.tasks.vision.transforms import DEVIATION, MEAN, Processed, Squares, Transform

SUFFIXES = (".jpg", ".jpeg", ".png", ".gif", ".bmp", ".webp", ".tif", ".tiff")
_SIZE = 64  # pixels, by default
Colours = Literal["colour", "grey"]


@TaskProperties(sample="one image", reads_images=True, untrained_model="cnn")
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
    size: int = _SIZE,
    colours: Colours = "colour",
    pixel_range: Annotated[Sequence[float], ADDED] = (),
    model: str = "cnn",
    preprocessing: Annotated[Literal["auto", "0.3"], ADDED] = "auto",
    classes: Annotated[Sequence[str], ADDED] = (),
    features: Sequence[Mapping[str, Any]] = (),
) -> Task:
    """Classify images.

    Args:
        recipe_folder: the folder in which a model of your own is looked up.
        folder: a folder below the data folder, with either a subfolder for each class or the files that a table names.
        file: a table with a row for each image; (): the subfolder names are the classes.
        path: the table's column with the names of the files.
        target: the table's column with the classes.
        test_folder: a folder of test images, with a subfolder for each class; "": a fraction of the images is held out.
        test: the fraction of the images that is held out for testing, if there is no `test_folder`.
        size: height and width of the inputs, in pixels. With the default, a pretrained model's image processor decides.
        colours: "colour", or "grey" for one channel.
        pixel_range: the values of black and white in images of more than 8 bits, such as [0, 4095]; others are clipped.
            (): the smallest and largest value in `folder`, which are stored with the run. A federation needs it.
        model: "cnn", with three convolutions; a pretrained one of `transformers`, such as "microsoft/resnet-50"; or
            your own function: "net.py:Net" is called with the numbers of channels, pixels on a side, and classes.
        preprocessing: "0.3" reads images without the model's image processor, and with 8 bits. A client needs it
            to continue a federation that began with version 0.3.
        classes: the names of all classes; (): the classes found in the data. With this list, a site of a federation may
            lack some classes, and the server needs no data.
        features: the classes as a run stores them; (): they follow from `classes`, or from the data.

    Returns:
        A task with x (n, channels, size, size), float32, of mean 0 and variance 1 for usual photographs, and y (n,),
        int64.

    Raises:
        RecipeError: if a setting is out of range.
        DataError: if there are no images, too many for memory, or they have no common scale.
    """
    if not 8 <= size <= 1024:
        raise RecipeError(f"`size` is a number of pixels from 8 to 1024; got {size}", "size = 64")
    is_old = preprocessing == "0.3"
    if is_old and pixel_range:
        raise RecipeError('preprocessing = "0.3" has no `pixel_range`', "leave out one of them")
    transform, how = _choose_transform(model, size, 3 if colours == "colour" else 1, is_old)
    reader = Reader(transform, colours == "grey", check_range(pixel_range), is_old)
    known = next(map(Feature.model_validate, features), None)
    known = known or (build_classes(target if file else "folder", classes) if classes else None)
    try:
        require_wanted()
        given = (
            list_files_from_table(data, file, path, target, folder, known.categories if known else ())
            if file
            else list_class_folders(data, folder, SUFFIXES)
        )
    except MissingFile as error:  # a server knows the classes from the recipe, and a trained model from its run
        if known is None:
            if (error.hint or "").startswith("did you mean"):
                raise
            hint = 'the server of a federation needs no data with classes = ["...", "..."] in [task]'
            raise MissingFile(error.problem, "; ".join(filter(None, (error.hint, hint)))) from error
        answer, notes = known, list[str]()
        x, y = torch.zeros(0, *transform.shape), torch.zeros(0, dtype=torch.int64)
        train: Data = AbsentData(x, y, error)
        held_out = Data(x, y)
    else:
        answer, train, notes, reader = _load_labelled_images(given, known, reader, chooses_range=True)
        if test_folder:
            _, held_out, more, _ = _load_labelled_images(
                list_class_folders(data, test_folder, SUFFIXES), answer, reader, chooses_range=False
            )
            notes += more
        else:
            x, y, origins = train.x, train.y, train.origins
            train, held_out = (
                Data(x[part], y[part]).set_origins(origins, part) for part in split_indices(len(x), test)
            )
    settled: dict[str, Any] = {"features": [answer.model_dump(mode="json", exclude_defaults=True)]}
    if reader.pixel_range is not None and not pixel_range:
        settled["pixel_range"] = list(reader.pixel_range)
    return Task(
        model=partial(_build_model, model, transform.shape[0], size, len(answer.categories), recipe_folder),
        loss=functional.cross_entropy,
        train=train,
        test=held_out,
        metrics=measures.classification_metrics(answer.categories),
        settled=settled,
        notes=[*notes, *how],
        read_rows=_ImageReader(reader, answer),
    )


@dataclass(frozen=True)
class _ImageReader(Preprocessing):
    """Reads an image or a folder tree of images, preprocessed as in training; file names are the keys."""

    reader: Reader
    answer: Feature
    input_name = "pixel_values"

    def __call__(self, path: Path) -> NewRows:
        root, names = list_unlabelled(path, SUFFIXES)
        if not names:
            raise DataError(
                f"`{path}` holds no images, and this model reads no rows of a table",
                "give an image such as x.png, or a folder of them; or give encoded inputs as `x`",
            )
        x, kept, notes, _ = read_images([root / each for each in names], self.reader, chooses_range=False)
        unread = {place: os.fsencode(name).decode(errors="replace") for place, name in enumerate(names)}
        keys = [unread.pop(place) for place in kept.tolist()]
        return self.describe_outputs(NewRows(x, None, "file", keys, notes=notes, unread=list(unread.items())))

    def describe_inputs(self) -> list[str]:
        channels = self.reader.transform.shape[0]
        how = "the image processor that the format pretrained writes"
        if isinstance(self.reader.transform, Squares):
            how = f"(value / 255 - {list(MEAN[:channels])}) / {list(DEVIATION[:channels])}"
        return [
            f"An image of shape {self.reader.transform.shape}, on white if transparent, normalised by {how}.",
            *self._list_first_steps(),
        ]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        return rows._replace(classes=self.answer.categories, logits=True)

    def save_pretrained(self, folder: Path) -> list[str]:
        transform = self.reader.transform
        if isinstance(transform, Processed):
            transform._processor.save_pretrained(folder)
        else:
            channels = transform.shape[0]
            settings = {"image_processor_type": "ViTImageProcessor", "size": transform.shape[1]}
            moments = {"image_mean": MEAN[:channels], "image_std": DEVIATION[:channels]}
            write_json(folder / "preprocessor_config.json", settings | moments)
        return self._list_first_steps()

    def _list_first_steps(self) -> list[str]:
        """Return what is done to an image that no image processor does."""
        transform = self.reader.transform
        steps = []
        if self.reader.pixel_range is not None:
            steps.append(f"First scale images of more than 8 bits from {list(self.reader.pixel_range)} to [0, 255].")
        if self.reader.is_grey:
            steps.append("First convert images to grey.")
        side = transform.square if isinstance(transform, Processed) else transform.shape[1]
        if side is not None:
            steps.append(f"First cut the middle square: PIL.ImageOps.fit(image, ({side}, {side}), BILINEAR).")
        return steps


def _choose_transform(model: str, size: int, channels: int, is_old: bool) -> tuple[Transform, list[str]]:
    """Return the image preprocessing transform for a model, and notes for the user."""
    if model == "cnn" or ":" in model or is_old:
        return Squares(size, channels), []
    from quorate.tasks.models.pretrained import count_channels, image_processor

    processor, channels = image_processor(model), count_channels(model)
    if channels not in (1, 3):
        raise RecipeError(f"`{model}` takes images with {channels} channels", "name a model for grey or RGB images")
    if processor is None:
        note = f"`{model}` has no preprocessor_config.json, so images get the mean and deviation of ImageNet"
        return Squares(size, channels), [note]
    made = Processed(processor, None if size == _SIZE else size, channels)
    note = f"the model's image processor makes inputs of {made.shape[1]} x {made.shape[2]} pixels"
    return made, [note if made.square is None else f"{note}, from the middle square of each image"]


def _load_labelled_images(
    files: LabelledFiles, feature: Feature | None, reader: Reader, *, chooses_range: bool
) -> tuple[Feature, Data, list[str], Reader]:
    """Load labelled images; return the class `Feature`, the data, notes, and the reader with its chosen pixel range."""
    answer, y, places = encode_labels(files.labels, feature)
    paths = [files.paths[place] for place in places.tolist()]
    x, kept, notes, reader = read_images(paths, reader, chooses_range=chooses_range)
    notes = [*files.notes, f"{len(kept):,} images of {len(answer.categories)} classes", *notes]
    found, gate = Data(x, y[kept]), get_gate()
    if gate is not None and not gate.rules.person:  # several rows of a table may name the same image
        return answer, found.set_origins(gate.number_files([paths[place] for place in kept.tolist()])), notes, reader
    return answer, found.set_origins(files.labels.origins, places[kept]), notes, reader


def _build_model(model: str, channels: int, size: int, classes: int, folder: Path) -> nn.Module:
    """Return a new model, (n, channels, size, size) -> (n, classes)."""
    if ":" in model:
        return own_model(model, folder, channels, size, classes)
    if model != "cnn":
        from quorate.tasks.models.pretrained import load_classifier

        return load_classifier(model, "AutoModelForImageClassification", classes)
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
