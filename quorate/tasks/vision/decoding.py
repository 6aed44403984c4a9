"""Decodes image files at their full depth, upright, and without transparency.

A deep image is one whose values are not unsigned 8-bit integers: 16 or 32 bits, signed, or floating point.
"""

from __future__ import annotations

import sys
import threading
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from quorate.core import limits
from quorate.core.errors import DataError, QuorateError

T = TypeVar("T")
UNSUPPORTED = "unsupported"
"""Why a TIFF file is left out that Pillow can't decode at its depth."""
_LARGE = 1 << 24  # pixels, above which images are decoded one at a time
_ONE_AT_A_TIME = threading.Lock()
_BITS, _PHOTOMETRIC, _PLANAR, _SAMPLE_FORMAT = 258, 262, 284, 339  # tags of TIFF 6.0
_TIFF_HEADERS = (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")
_NATIVE = {"F;32BF": "F;32NF", "I;16BS": "I;16NS", "I;32BS": "I;32NS"}
"""Pillow's raw modes for big-endian values, and those for the same values after libtiff has decompressed them."""


class Unusable(Exception):
    """An image is left out; the argument is an adjective that says why."""


class DeepImage(NamedTuple):
    """The values of a deep image.

    Args:
        values: (height, width, 1 or 3), of the file's type.
        opacity: (height, width, 1), from 0 to 1; None: it is opaque.
    """

    values: np.ndarray
    opacity: np.ndarray | None = None


def read_with(path: Path, read: Callable[[Path, Image.Image], T], draft: tuple[str, int] | None = None) -> T | str:
    """Open an image and return what a function reads from it, or why it can't be read.

    Args:
        draft: the mode and the least size in which a JPEG file is decoded, which is faster; None: its own.

    Raises:
        DataError: if it is within the limit of pixels, but can't be decoded in this machine's memory.
    """
    try:
        if path.exists() and not path.is_file():  # opening a pipe would block
            return "damaged"
        with warnings.catch_warnings(action="ignore"), Image.open(path) as image:
            if image.width * image.height > limits.IMAGE_PIXELS:
                return "too large"
            if image.format == "EPS":  # a program, which Pillow would have Ghostscript run
                return "damaged"
            if draft is not None:
                image.draft(draft[0], (draft[1], draft[1]))
            with _ONE_AT_A_TIME if image.width * image.height > _LARGE else nullcontext():
                return read(path, image)
    except Image.DecompressionBombError:
        return "too large"
    except MemoryError as error:  # leaving it out would make the data depend on the machine
        raise DataError(f"`{path}` is too large for this machine's memory", "save it with fewer pixels") from error
    except QuorateError:
        raise
    except FileNotFoundError:
        return "missing"
    except Unusable as error:
        return str(error)
    except UnidentifiedImageError:
        with path.open("rb") as file:
            return UNSUPPORTED if file.read(4) in _TIFF_HEADERS else "damaged"
    except Exception:  # decoders raise all kinds of errors
        return "damaged"


def has_frames(image: Image.Image) -> bool:
    """Return whether a file holds several images; the further ones of a camera's JPEG file are only previews."""
    return image.format != "MPO" and bool(getattr(image, "is_animated", False))


def decode_shallow(image: Image.Image, mode: str) -> Image.Image:
    """Return the first frame of an 8-bit image in mode "RGB" or "L"; what is transparent is white, as it is printed."""
    ImageOps.exif_transpose(image, in_place=True)
    if image.has_transparency_data:  # `convert` would show the colour below transparent pixels, which is often black
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image if image.mode == mode else image.convert(mode)


def is_deep(image: Image.Image) -> bool:
    """Return whether an image that is not decoded yet is deep."""
    if image.mode in ("RGB", "RGBA"):
        return _tag(image, _BITS) == 16 or (image.format == "PNG" and ";16" in _raw_mode(image))
    return image.mode.startswith(("I", "F")) or (image.mode == "L" and _tag(image, _SAMPLE_FORMAT) == 2)


def decode_deep(path: Path, image: Image.Image) -> DeepImage:
    """Return the first frame of a deep image that is not decoded yet.

    Raises:
        Unusable: if Pillow can't decode it at its depth.
    """
    transparent = image.info.get("transparency")
    if image.mode in ("RGB", "RGBA"):
        values = _decode_colour(path, image)
        if values.shape[2] in (2, 4):
            return DeepImage(values[..., :-1], values[..., -1:] / np.float32(65535))
    else:
        values = _decode_grey(image)[..., None]
    if transparent is None:
        return DeepImage(values)
    return DeepImage(values, (values != np.asarray(transparent)).any(axis=2, keepdims=True).astype(np.float32))


def _decode_grey(image: Image.Image) -> np.ndarray:
    """Return the values (height, width) of an image with one channel."""
    bits, is_signed, is_inverted = _tag(image, _BITS), _tag(image, _SAMPLE_FORMAT) == 2, _tag(image, _PHOTOMETRIC) == 0
    is_compressed = any(each[0] == "libtiff" for each in getattr(image, "tile", ()))
    values = _decode_as(image, _NATIVE.get(_raw_mode(image)) if is_compressed else None)
    if image.mode == "L":
        return values.view(np.int8)
    if image.mode == "I" and bits == 32 and not is_signed:
        return values.view(np.uint32)
    return ~values if is_inverted and values.dtype.kind == "u" else values


def _decode_colour(path: Path, image: Image.Image) -> np.ndarray:
    """Return the values (height, width, channels), uint16, of an image of which Pillow keeps only the high bytes.

    Decoded with the other byte order, it yields the low bytes.
    """
    raw_mode = _raw_mode(image)
    if raw_mode == "LA;16B":
        return np.ascontiguousarray(_decode_as(image, "RGBA")).view(">u2").astype(np.uint16)
    if _tag(image, _PLANAR) == 2 or raw_mode.startswith("RGBa"):
        raise Unusable(UNSUPPORTED)
    order = sys.byteorder[0].upper() if raw_mode.endswith("N") else raw_mode[-1]
    with Image.open(path) as again:
        low = _decode_as(again, raw_mode[:-1] + ("L" if order == "B" else "B"))
    values: np.ndarray = _decode_as(image, None).astype(np.uint16) << 8 | low
    return values


def _decode_as(image: Any, raw_mode: str | None) -> np.ndarray:
    """Return the upright pixels of an image, unpacked by another raw mode than its own, if one is given."""
    if raw_mode is not None:
        image.tile = [
            each._replace(args=raw_mode if isinstance(each.args, str) else (raw_mode, *each.args[1:]))
            for each in image.tile
        ]
    ImageOps.exif_transpose(image, in_place=True)
    return np.asarray(image)


def _raw_mode(image: Any) -> str:
    """Return how the pixels of a PNG or TIFF file are packed, in Pillow's notation."""
    arguments = image.tile[0][3]
    return str(arguments if isinstance(arguments, str) else arguments[0])


def _tag(image: Image.Image, number: int) -> int | None:
    """Return the first value of a TIFF file's tag; None if it has none."""
    value = getattr(image, "tag_v2", {}).get(number)
    return value[0] if isinstance(value, tuple) else value
