"""Converts decoded images to model inputs, with the model's image processor or as ImageNet-normalised squares."""

from __future__ import annotations

import copy
from typing import Any, Protocol

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import RecipeError
from quorate.core.registry import short
from quorate.tasks.vision.decoding import Unusable

MEAN, DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
"""ImageNet's per-channel statistics, which normalise the inputs of models without an image processor."""


class Transform(Protocol):
    """Converts images to model inputs of a fixed shape.

    Args:
        shape: (channels, height, width).
        draft: see `quorate.tasks.vision.decoding.read_with`.
    """

    shape: tuple[int, ...]
    draft: tuple[str, int] | None

    def __call__(self, image: Image.Image | np.ndarray) -> Tensor:
        """Convert an 8-bit image, or a float32 array (channels, height, width) in [0, 255], to a model input."""


def pillow_mode(channels: int) -> str:
    """Return Pillow's mode of 8-bit images with 1 or 3 channels."""
    return "L" if channels == 1 else "RGB"


class Squares:
    """Resizes an image by its shorter side, crops the centre square, and applies ImageNet normalisation."""

    def __init__(self, size: int, channels: int) -> None:
        """Set up a transform of images to normalised center crops of shape (channels, size, size)."""
        self.shape: tuple[int, ...] = (channels, size, size)
        self.draft: tuple[str, int] | None = (pillow_mode(channels), 2 * size)

    def __call__(self, image: Image.Image | np.ndarray) -> Tensor:
        """See `Transform`."""
        x = torch.from_numpy(_to_array(_crop_to_square(image, self.shape[1])).copy()).float() / 255
        mean, deviation = (torch.tensor(each)[: len(x), None, None] for each in (MEAN, DEVIATION))
        return (x - mean) / deviation


class Processed:
    """Applies an image processor of `transformers`.

    Args:
        processor: an image processor that uses the Pillow backend.
        size: side length of the inputs in pixels; None keeps the processor's size.
        channels: number of input channels of the model.

    Raises:
        RecipeError: if the processor fails, or can't make inputs of this size.
    """

    draft: tuple[str, int] | None = None

    def __init__(self, processor: Any, size: int | None, channels: int) -> None:
        """Copy an image processor of `transformers`, and configure the copy to give outputs of one fixed shape."""
        self._processor, self._channels = copy.copy(processor), channels
        self.square: int | None = None
        """The size of the squares that are cut first, if the processor's outputs would differ in shape."""
        try:
            wide, high = (self._process_uniform_image(*each).shape for each in ((48, 64), (64, 48)))
            if wide != high:
                resizes = getattr(processor, "do_resize", False)
                self.square = min(wide[1:]) if resizes and size is None else size or 64
                self._processor.do_resize = False
            elif size is not None and wide[1:] != (size, size):
                self._set_size(size, size / min(wide[1:]))
            self.shape: tuple[int, ...] = tuple(self._process_uniform_image(48, 64).shape)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise RecipeError(
                f"the model's image processor fails: {short(error)}", "correct its preprocessor_config.json"
            ) from error
        if len(self.shape) != 3 or (size is not None and self.shape[1:] != (size, size)):
            raise RecipeError(f"the model's image processor makes inputs of shape {self.shape}", "leave out `size`")
        self._unrounded = self._make_unrounded_processor()

    @property
    def keeps_depth(self) -> bool:
        """Whether images with more than 8 bits per channel are processed without rounding to 256 levels."""
        return self._unrounded is not None

    def __call__(self, image: Image.Image | np.ndarray) -> Tensor:
        """See `Transform`."""
        sides = image.size if isinstance(image, Image.Image) else image.shape[1:]
        if max(sides) / min(sides) * self.shape[1] ** 2 > limits.IMAGE_PIXELS:  # once its shorter side is scaled
            raise Unusable("too large")
        if isinstance(image, Image.Image):
            return self._apply(self._processor, image)
        if self._unrounded is not None:
            return self._apply(self._unrounded, image)
        return self._apply(self._processor, _to_image(image.round().astype(np.uint8)))

    def _apply(self, processor: Any, image: Image.Image | np.ndarray) -> Tensor:
        """Run an image processor on an image, after cropping it to a square if needed, and return the pixel values."""
        image = image if self.square is None else _crop_to_square(image, self.square)
        options: dict[str, Any] = {}
        if isinstance(image, np.ndarray) or self._channels == 1:
            image, options = _to_array(image), {"do_convert_rgb": False, "input_data_format": "channels_first"}
        return torch.as_tensor(np.ascontiguousarray(processor(image, **options)["pixel_values"][0], np.float32))

    def _process_uniform_image(self, height: int, width: int, value: int = 0) -> Tensor:
        """Return the processor's output for a test image whose pixels all equal `value`."""
        return self._apply(self._processor, _to_image(np.full((self._channels, height, width), value, np.uint8)))

    def _set_size(self, size: int, factor: float) -> None:
        """Set the processor's output to `size` x `size` pixels, keeping the cropped fraction of the image."""
        processor, own = self._processor, self._processor.size
        crops = getattr(processor, "do_center_crop", False)
        sides = {key: max(size, round(side * factor)) if crops else size for key, side in dict(own).items() if side}
        processor.size = type(own)(**sides)
        if crops:
            processor.crop_size = type(own)(height=size, width=size)

    def _make_unrounded_processor(self) -> Any:
        """Return a copy of the processor that resizes without rounding to 8 bits; None if it can't be patched so."""
        from transformers.image_processing_backends import PilBackend

        def resize(own: Any, image: np.ndarray, size: Any, resample: Any = None, **options: Any) -> np.ndarray:
            """Resize each channel in floating point, to the size that the Pillow backend would produce."""
            blank = np.zeros((1, *image.shape[1:]), np.uint8)
            height, width = PilBackend.resize(own, blank, size, resample, **options).shape[1:]
            method = Image.Resampling.BILINEAR if resample is None else resample
            # Like Pillow with 8 bits, clip what a bicubic filter overshoots after each direction.
            for wanted in ((width, image.shape[1]), (width, height)):
                image = np.stack([np.asarray(Image.fromarray(each).resize(wanted, method)) for each in image])
                image = image.clip(0, 255)
            return image

        if not isinstance(self._processor, PilBackend):
            return None
        processor, kind = copy.copy(self._processor), type(self._processor)
        # It comes between the model's class, which decides on sizes and crops, and the backend's.
        processor.__class__ = type(kind.__name__, (kind, type("Unrounded", (PilBackend,), {"resize": resize})), {})
        darker, lighter = self._process_uniform_image(48, 64, 100), self._process_uniform_image(48, 64, 101)
        try:
            between = self._apply(processor, np.full((self._channels, 48, 64), 100.5, np.float32))
        except (ValueError, TypeError):
            return None
        tolerance = float((lighter - darker).abs().max()) / 10
        return processor if torch.allclose(between, (darker + lighter) / 2, rtol=0, atol=tolerance) else None


def _crop_to_square(image: Image.Image | np.ndarray, size: int) -> Image.Image | np.ndarray:
    """Crop the centre square of an image and resize it to `size` x `size` pixels."""
    if isinstance(image, Image.Image):
        return ImageOps.fit(image, (size, size), Image.Resampling.BILINEAR)
    return np.stack([np.asarray(_crop_to_square(Image.fromarray(each), size)) for each in image])


def _to_array(image: Image.Image | np.ndarray) -> np.ndarray:
    """Convert an image to an array (channels, height, width)."""
    return image if isinstance(image, np.ndarray) else np.moveaxis(np.atleast_3d(np.asarray(image)), 2, 0)


def _to_image(values: np.ndarray) -> Image.Image:
    """Convert a uint8 array (1 or 3, height, width) to a Pillow image."""
    return Image.fromarray(values[0] if len(values) == 1 else np.moveaxis(values, 0, 2))
