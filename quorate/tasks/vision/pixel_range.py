"""Chooses one scale, the values of black and white, for all high-bit-depth (deep) images of a data set."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from quorate.core.errors import DataError, RecipeError
from quorate.tasks.vision.decoding import DeepImage, Unusable, decode_deep, has_frames, is_deep

PixelRange = tuple[float, float]
HINT = "name the values of black and white in [task], such as pixel_range = [0, 4095] for 12 bits"
_NARROW = 0.05  # of the range, below which images look flat
_LUMA = np.array([0.299, 0.587, 0.114])  # ITU-R BT.601, as in Pillow's conversion to "L"
_FULL = {"uint16": 65535.0, "float32": 1.0}
"""The value of white for each dtype in which programs export ordinary images."""


class Survey(NamedTuple):
    """Statistics of an image file; for a deep image, they cover its finite, visible values.

    Args:
        has_frames: whether the file has several frames.
        dtype: the name of the values' type.
        low: the smallest value.
        high: the largest value.
        spread: the distance between the 1st and the 99th percentile.
        has_gaps: whether some values are NaN or infinite.
    """

    has_frames: bool
    dtype: str = "uint8"
    low: float = 0.0
    high: float = 255.0
    spread: float = 255.0
    has_gaps: bool = False

    @property
    def is_deep(self) -> bool:
        """Whether the values are not unsigned 8-bit integers."""
        return self.dtype != "uint8"


def survey_image(path: Path, image: Image.Image) -> Survey:
    """Return an open image's `Survey`; only high-bit-depth images are decoded for it.

    Raises:
        Unusable: if it has no finite value.
    """
    frames = has_frames(image)
    if not is_deep(image):
        return Survey(frames)
    values, opacity = decode_deep(path, image)
    if opacity is not None and opacity.any():
        values = values[opacity[..., 0] > 0]
    finite = values[np.isfinite(values)]
    if not finite.size:
        raise Unusable("empty")
    first, last = np.percentile(finite[:: finite.size // 100_000 | 1].astype(np.float64), [1, 99])
    low, high = float(finite.min()), float(finite.max())
    return Survey(frames, values.dtype.name, low, high, float(last - first), finite.size < values.size)


def check_range(given: Sequence[float]) -> PixelRange | None:
    """Validate the setting `pixel_range`, and return it as (black, white); None if it is empty.

    Raises:
        RecipeError: if it is not two rising numbers.
    """
    if not given:
        return None
    if len(given) != 2 or not 0 < given[1] - given[0] < math.inf:
        raise RecipeError(f"`pixel_range` is two finite numbers, the smaller one first; got {list(given)}", HINT)
    return float(given[0]), float(given[1])


def choose_range(surveys: Sequence[Survey]) -> PixelRange | None:
    """Return the smallest and largest value of all high-bit-depth images; None if there are none.

    Images of several dtypes have a common scale only if they are ordinary images, which use their dtype's whole range.

    Raises:
        DataError: if the images have several dtypes and no common scale.
    """
    deep, types = [each for each in surveys if each.is_deep], sorted({each.dtype for each in surveys})
    if not deep:
        return None
    low, high = min(each.low for each in deep), max(each.high for each in deep)
    if len(types) == 1:
        return low, high if high > low else low + max(1.0, abs(low))
    white = _FULL.get(deep[0].dtype, 0.0)
    if all(each.dtype == deep[0].dtype for each in deep) and low >= 0 and white / 2 < high <= white:
        return 0.0, white
    raise DataError(
        f"the images have values of several types, {' and '.join(types)}, which may not be on one scale",
        f"save them alike; or {HINT}, which applies to all but those of 8 bits",
    )


def describe_range(surveys: Sequence[Survey], pixel_range: PixelRange) -> list[str]:
    """Return notes on how well the high-bit-depth images fit a pixel range: clipping, NaN values and flat images.

    Raises:
        DataError: if all would be black or white.
    """
    deep, (low, high) = [each for each in surveys if each.is_deep], pixel_range
    if not deep:
        return ["`pixel_range` is not used: all images have 8 bits, and are read from 0 to 255"]
    if all(each.high < low or each.low > high for each in deep):
        raise DataError(f"no image has a value within pixel_range = [{low:g}, {high:g}]", HINT)
    types = " and ".join(sorted({each.dtype for each in deep}))
    notes = [f"{len(deep):,} images of {types} are scaled alike, by pixel_range = [{low:g}, {high:g}]"]
    if others := len(surveys) - len(deep):
        notes[0] += f"; {others:,} of 8 bits are read from 0 to 255"
    if outside := sum(each.low < low or each.high > high for each in deep):
        notes.append(f"{outside:,} images have values outside `pixel_range`, which are clipped")
    if gaps := sum(each.has_gaps for each in deep):
        notes.append(f"{gaps:,} images have values that are not finite: NaN is read as black, and infinity is clipped")
    if flat := sum(each.spread < _NARROW * (high - low) for each in deep):
        notes.append(
            f"{flat:,} images are almost flat on this scale: 98 % of their values lie within {_NARROW:.0%} of it; if"
            " outliers or a value for missing data cause this, set a narrower `pixel_range`"
        )
    return notes


def scale_deep(image: DeepImage, pixel_range: PixelRange, channels: int) -> np.ndarray:
    """Scale a high-bit-depth image from `pixel_range` to 0-255 without rounding; (channels, height, width), float32."""
    (low, high), planes = pixel_range, list[np.ndarray]()
    for values in np.moveaxis(image.values, 2, 0):
        plane = values.astype(np.float64)  # float32 would round large integers before their offset is gone
        plane -= low
        plane *= 255 / (high - low)
        planes.append(np.nan_to_num(plane.clip(0, 255, out=plane), copy=False).astype(np.float32))
    scaled = np.stack(planes)
    if image.opacity is not None:
        scaled = 255 + (scaled - 255) * image.opacity[..., 0]
    if len(scaled) > channels:
        return np.tensordot(_LUMA, scaled, 1)[None].astype(np.float32)
    return np.broadcast_to(scaled, (channels, *scaled.shape[1:]))
