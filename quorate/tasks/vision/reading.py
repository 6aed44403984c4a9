"""Reads the image files of a data set into one tensor, and notes what was assumed or left out."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.data_gate.gate import admit_file
from quorate.tasks.readers import LIMIT
from quorate.tasks.vision.decoding import UNSUPPORTED, decode_deep, decode_shallow, has_frames, is_deep, read_with
from quorate.tasks.vision.pixel_range import (
    HINT,
    PixelRange,
    Survey,
    choose_range,
    describe_range,
    scale_deep,
    survey_image,
)
from quorate.tasks.vision.transforms import Processed, Transform, pillow_mode

_SHOWN = 3  # files in a note


class Reader(NamedTuple):
    """Reads image files as model inputs.

    Args:
        transform: the transform from a decoded image to the input tensor.
        is_grey: whether colours are removed, even if the inputs have three channels.
        pixel_range: the values of black and white in deep images; None: not known.
        is_old: whether deep images are cut down to 8 bits by their type, as until version 0.3.
    """

    transform: Transform
    is_grey: bool
    pixel_range: PixelRange | None = None
    is_old: bool = False

    def read(self, path: Path) -> Tensor | str:
        """Read a file as an input tensor (channels, height, width); if it can't be read, return the reason.

        Raises:
            DataError: if it is deep and there is no range, or it is too large for this machine's memory.
        """
        return read_with(path, self._decode, self.transform.draft)

    def _decode(self, path: Path, image: Image.Image) -> Tensor:
        """Convert an open image to a model input, scaling images of more than 8 bits by `pixel_range`."""
        channels = self.transform.shape[0]
        used = 1 if self.is_grey else channels
        if self.is_old or not is_deep(image):
            shallow = decode_shallow(_cut_to_bytes(image) if self.is_old else image, pillow_mode(used))
            return self.transform(shallow if used == channels else shallow.convert(pillow_mode(channels)))
        if self.pixel_range is None:
            raise DataError(f"`{path}` has more than 8 bits, unlike the training images", HINT)
        scaled = scale_deep(decode_deep(path, image), self.pixel_range, used)
        return self.transform(np.broadcast_to(scaled, (channels, *scaled.shape[1:])))


class Images(NamedTuple):
    """The images that could be read.

    Args:
        x: (n, channels, height, width).
        kept: (n,), the indices of these images among the files.
        notes: remarks on what was assumed or left out.
        reader: the reader, with the pixel range that was used.
    """

    x: Tensor
    kept: Tensor
    notes: list[str]
    reader: Reader


def read_images(paths: Sequence[Path], reader: Reader, *, chooses_range: bool) -> Images:
    """Read image files in parallel into one tensor, leaving out and noting those that can't be read.

    Args:
        chooses_range: whether to derive the pixel range from these images, if the reader has none.

    Raises:
        DataError: if none can be read, they have no common scale, or take too much memory.
    """
    channels, height, width = reader.transform.shape
    what, size = f"{len(paths)} images of {height} x {width} pixels", len(paths) * channels * height * width * 4
    if size > LIMIT:
        raise DataError(f"{what} take more than {LIMIT} bytes", "a smaller `size`")
    limits.require_memory(what, size, "a smaller `size`")
    for path in paths:
        admit_file(path)
    x, lost, kept = torch.empty(len(paths), channels, height, width), dict[str, list[Path]](), dict[int, Survey]()
    # The threads change the filters of warnings, and may restore them in the wrong order.
    with warnings.catch_warnings(action="ignore"), ThreadPoolExecutor(torch.get_num_threads()) as pool:
        surveys = list(pool.map(partial(read_with, read=_survey_frames_only if reader.is_old else survey_image), paths))
        if chooses_range and reader.pixel_range is None:
            reader = reader._replace(pixel_range=choose_range([each for each in surveys if isinstance(each, Survey)]))
        found = pool.map(lambda path, survey: survey if isinstance(survey, str) else reader.read(path), paths, surveys)
        for place, (survey, image) in enumerate(zip(surveys, found, strict=True)):
            if isinstance(image, str):
                lost.setdefault(image, []).append(paths[place])
            elif isinstance(survey, Survey):
                x[len(kept)] = image
                kept[place] = survey
    notes = [_describe_lost(reason, files) for reason, files in lost.items()]
    if not kept:
        raise DataError(
            f"none of {len(paths)} images can be read: {'; '.join(notes)}",
            "check the files; in a recipe, `folder` is where they are",
        )
    if stacks := [paths[place] for place, survey in kept.items() if survey.has_frames]:
        notes.append(
            f"only the first frame is used of {_format_image_count(stacks, '')} with several: {_list_names(stacks)}"
        )
    if reader.pixel_range is not None:
        notes += describe_range(list(kept.values()), reader.pixel_range)
        if isinstance(reader.transform, Processed) and not reader.transform.keeps_depth:
            notes.append("the model's image processor takes 8 bits only, so `pixel_range` is rounded to 256 levels")
    return Images(x[: len(kept)], torch.tensor(list(kept)), notes, reader)


def _survey_frames_only(path: Path, image: Image.Image) -> Survey:
    """Return a `Survey` that only says whether the image has several frames, without decoding it."""
    return Survey(has_frames(image))


def _cut_to_bytes(image: Image.Image) -> Image.Image:
    """Reduce a grey image of more than 8 bits to 8 bits, as versions up to 0.3 did; other images are unchanged."""
    if not image.mode.startswith(("I", "F")):
        return image
    ImageOps.exif_transpose(image, in_place=True)
    pixels = np.asarray(image, dtype=np.float32)
    most = 1.0 if image.mode == "F" and pixels.max() <= 1 else 255.0 if image.mode == "F" else 65535.0
    return Image.fromarray((pixels * (255 / most)).clip(0, 255).astype(np.uint8))


def _describe_lost(reason: str, paths: Sequence[Path]) -> str:
    """Return a note that names the images left out for one reason."""
    note = f"left out {_format_image_count(paths, f'{reason} ')}: {_list_names(paths)}"
    if reason == UNSUPPORTED:
        note += "; a TIFF file must be whole, and grey with up to 32 bits or interleaved RGB with 8 or 16"
    return note


def _format_image_count(paths: Sequence[Path], adjective: str) -> str:
    return f"{len(paths)} {adjective}image{'s' * (len(paths) > 1)}"


def _list_names(paths: Sequence[Path]) -> str:
    """Join the first few file names in backticks with commas, adding "..." if some are omitted."""
    return ", ".join(f"`{each.name}`" for each in paths[:_SHOWN]) + (", ..." if len(paths) > _SHOWN else "")
