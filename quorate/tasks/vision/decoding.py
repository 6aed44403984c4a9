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
from typing import Any, NamedTuple

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from quorate.core import limits
from quorate.core.errors import DataError, QuorateError

UNSUPPORTED = "unsupported"
"""The reason given for leaving out a TIFF file that Pillow can't decode at its bit depth."""
_LARGE = 1 << 24  # pixels, above which images are decoded one at a time
_ONE_AT_A_TIME = threading.Lock()
_BITS, _PHOTOMETRIC, _PLANAR, _SAMPLE_FORMAT = 258, 262, 284, 339  # tags of TIFF 6.0
_TIFF_HEADERS = (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")
_NATIVE = {"F;32BF": "F;32NF", "I;16BS": "I;16NS", "I;32BS": "I;32NS"}
"""Pillow's raw modes for big-endian values, and those for the same values after libtiff has decompressed them."""


class Unusable(Exception):
    """Raised to leave out an image; the argument is an adjective that gives the reason, such as "empty"."""


class DeepImage(NamedTuple):
    """The pixel values of a deep image: one that is not unsigned 8-bit.

    Args:
        values: (height, width, 1 or 3), in the file's dtype.
        opacity: (height, width, 1), from 0 to 1; None: it is opaque.
    """

    values: np.ndarray
    opacity: np.ndarray | None = None


def read_with[T](path: Path, read: Callable[[Path, Image.Image], T], draft: tuple[str, int] | None = None) -> T | str:
    """Open an image and return `read(path, image)`; if it can't be read, return the reason, such as "damaged".

    Args:
        draft: the mode and minimum size for faster, reduced JPEG decoding; None: decode at full size.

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
    """Return whether a file holds several frames; the preview images in a camera's JPEG file don't count."""
    return image.format != "MPO" and bool(getattr(image, "is_animated", False))


def decode_shallow(image: Image.Image, mode: str) -> Image.Image:
    """Decode the first frame of an 8-bit image, upright, in mode "RGB" or "L", with transparent areas made white."""
    ImageOps.exif_transpose(image, in_place=True)
    if image.has_transparency_data:  # `convert` would show the colour below transparent pixels, which is often black
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image if image.mode == mode else image.convert(mode)


def is_deep(image: Image.Image) -> bool:
    """Return, without decoding it, whether an image's values are anything other than unsigned 8-bit integers."""
    if image.mode in ("RGB", "RGBA"):
        return _tiff_tag(image, _BITS) == 16 or (image.format == "PNG" and ";16" in _raw_mode(image))
    return image.mode.startswith(("I", "F")) or (image.mode == "L" and _tiff_tag(image, _SAMPLE_FORMAT) == 2)


def decode_deep(path: Path, image: Image.Image) -> DeepImage:
    """Decode the first frame of a freshly opened high-bit-depth image at its full depth.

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
    bits, is_signed, is_inverted = (
        _tiff_tag(image, _BITS),
        _tiff_tag(image, _SAMPLE_FORMAT) == 2,
        _tiff_tag(image, _PHOTOMETRIC) == 0,
    )
    is_compressed = any(each[0] == "libtiff" for each in getattr(image, "tile", ()))
    values = _decode_as(image, _NATIVE.get(_raw_mode(image)) if is_compressed else None)
    if image.mode == "L":
        return values.view(np.int8)
    if image.mode == "I" and bits == 32 and not is_signed:
        return values.view(np.uint32)
    return ~values if is_inverted and values.dtype.kind == "u" else values


def _decode_colour(path: Path, image: Image.Image) -> np.ndarray:
    """Decode a 16-bit colour image to (height, width, channels), uint16.

    Pillow keeps only the high bytes, so the image is decoded a second time with the other byte order to get the low
    bytes.
    """
    raw_mode = _raw_mode(image)
    if raw_mode == "LA;16B":
        return np.ascontiguousarray(_decode_as(image, "RGBA")).view(">u2").astype(np.uint16)
    if _tiff_tag(image, _PLANAR) == 2 or raw_mode.startswith("RGBa"):
        raise Unusable(UNSUPPORTED)
    order = sys.byteorder[0].upper() if raw_mode.endswith("N") else raw_mode[-1]
    with Image.open(path) as again:
        low = _decode_as(again, raw_mode[:-1] + ("L" if order == "B" else "B"))
    values: np.ndarray = _decode_as(image, None).astype(np.uint16) << 8 | low
    return values


def _decode_as(image: Any, raw_mode: str | None) -> np.ndarray:
    """Decode an image to an upright array, overriding Pillow's raw mode if `raw_mode` is given."""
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


def _tiff_tag(image: Image.Image, number: int) -> int | None:
    """Return the first value of a TIFF file's tag; None if it has none."""
    value = getattr(image, "tag_v2", {}).get(number)
    return value[0] if isinstance(value, tuple) else value
