"""CIFAR-10, or a subset, from one numpy archive: colour images of 32 x 32 pixels, ten classes.

Source of the data: Krizhevsky, "Learning multiple layers of features from tiny images", 2009. Accuracies are
comparable only for the same file: the default one holds 12,000 JPEG-compressed images, not the published set.

Source of the model `resnet`: He, Zhang, Ren and Sun, "Deep residual learning for image recognition", CVPR 2016, section
4.2, with n = 1, but a first convolution of stride 2, which costs a quarter; Wu and He, "Group normalization", ECCV
2018, which does not depend on the size of a worker's batches; He, Zhang, Ren and Sun, "Identity mappings in deep
residual networks", ECCV 2016, for `preactivation`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.registry import ADDED
from quorate.tasks import Data, Task, TaskProperties, accuracy
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import find, require_labels
from quorate.tasks.readers.npz import read_npz

Model = Literal["cnn", "resnet"]
Normalization = Literal["group", "batch"]
IMAGES = (None, 32, 32, 3)
GROUP_CHANNELS = 4  # channels per group of the group normalisation


@TaskProperties(model_settings={"width": "resnet", "normalization": "resnet", "preactivation": "resnet"})
def cifar10(
    *,
    data: Path | None = None,
    file: str = "cifar10/cifar10_jpeg_12k.npz",
    model: Model = "cnn",
    width: int = 16,
    normalization: Normalization = "group",
    preactivation: Annotated[bool, ADDED] = False,
) -> Task:
    """Classify small colour images.

    Args:
        data: the data folder.
        file: path, relative to the data folder, of an archive with `x_train` and `x_test` (n, 32, 32, 3) and `y_train`
            and `y_test` (n,), uint8.
        model: `cnn` has three strided convolutions and a hidden layer of 96 (290,922 parameters), `resnet` eight
            layers, with three residual blocks and group normalisation (77,850 parameters with width 16).
        width: channels of the first block of `resnet`, a multiple of 4; the other blocks have 2 and 4 times as many.
        normalization: the normalisation layers of `resnet`: group or batch normalisation.
        preactivation: whether the blocks of `resnet` normalise and apply ReLU before each convolution, so that no ReLU
            follows a block.

    Returns:
        A task with x (n, 3, 32, 32), float32, each channel with mean 0 and variance 1 over the training images, and
        y (n,), int64.

    Raises:
        RecipeError: if the width is not a multiple of 4, or too large.
        DataError: if the file is missing or invalid.
    """
    if width % GROUP_CHANNELS or not GROUP_CHANNELS <= width <= 1024:
        raise RecipeError(
            f"`width` must be a multiple of {GROUP_CHANNELS} from {GROUP_CHANNELS} to 1024; got {width}", "width = 16"
        )
    train, test = make_placeholders() or _read_images(data, file)
    build_resnet = _build_preactivation_resnet if preactivation else _build_resnet
    return Task(
        model=_build_cnn if model == "cnn" else lambda: build_resnet(width, normalization),
        loss=functional.cross_entropy,
        train=train,
        test=test,
        metrics={"accuracy": accuracy},
    )


def _read_images(data: Path | None, file: str) -> tuple[Data, Data]:
    """Return the training and test images, normalised by the moments of the training images."""
    path = find(data, file)
    arrays = read_npz(path, {"x_train": IMAGES, "y_train": (None,), "x_test": IMAGES, "y_test": (None,)})
    for part in ("train", "test"):
        require_labels(path, arrays[f"y_{part}"], len(arrays[f"x_{part}"]), 10)
    mean, deviation = _channel_moments(arrays["x_train"])

    def normalize_split(part: str) -> Data:
        """Return the "train" or "test" split as normalized, channels-first images with their labels."""
        x = arrays[f"x_{part}"].permute(0, 3, 1, 2).float().contiguous()
        return Data(x.sub_(mean).div_(deviation), arrays[f"y_{part}"].long())

    return normalize_split("train"), normalize_split("test")


def _channel_moments(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation per channel, each (3, 1, 1).

    They are computed from counts of the 256 values, so that their bits don't depend on the number of threads.
    """
    value = torch.arange(256, dtype=torch.float64)
    share = torch.stack([torch.bincount(channel, minlength=256) for channel in x.reshape(-1, 3).unbind(1)]).double()
    share /= share.sum(dim=1, keepdim=True)
    mean = (share * value).sum(dim=1, keepdim=True)
    deviation = (share * (value - mean).square()).sum(dim=1, keepdim=True).sqrt().clamp_min(1)
    return mean.float().reshape(3, 1, 1), deviation.float().reshape(3, 1, 1)


def _build_cnn() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(64, 128, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(128 * 4 * 4, 96),
        nn.ReLU(),
        nn.Linear(96, 10),
    )


class ResidualBlock(nn.Module):
    """Two convolutions of 3 x 3 with a skip connection, (n, before, h, w) -> (n, after, h / stride, w / stride)."""

    def __init__(self, before: int, after: int, stride: int, by: Normalization = "group") -> None:
        super().__init__()
        first, second = _conv_and_norm(before, after, stride, by), _conv_and_norm(after, after, 1, by)
        self.residual = nn.Sequential(*first, nn.ReLU(), *second)
        self.shortcut = nn.Identity() if before == after else nn.Conv2d(before, after, 1, stride, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return functional.relu(self.residual(x) + self.shortcut(x))


Block = ResidualBlock  # as models that version 0.1 has pickled name it


def _conv_and_norm(before: int, after: int, stride: int, by: Normalization) -> tuple[nn.Module, nn.Module]:
    """Return a 3 x 3 convolution from `before` to `after` channels, and its normalization layer."""
    return nn.Conv2d(before, after, 3, stride, padding=1, bias=False), _build_norm(after, by)


def _build_norm(channels: int, by: Normalization) -> nn.Module:
    return nn.BatchNorm2d(channels) if by == "batch" else nn.GroupNorm(channels // GROUP_CHANNELS, channels)


def _build_resnet(width: int, by: Normalization) -> nn.Module:
    return nn.Sequential(
        *_conv_and_norm(3, width, 2, by),
        nn.ReLU(),
        ResidualBlock(width, width, 1, by),
        ResidualBlock(width, 2 * width, 2, by),
        ResidualBlock(2 * width, 4 * width, 2, by),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(4 * width, 10),
    )


class _PreactivationBlock(nn.Module):
    """A `ResidualBlock` with normalisation and ReLU before each convolution, instead of after it."""

    def __init__(self, before: int, after: int, stride: int, by: Normalization) -> None:
        super().__init__()
        self.residual = nn.Sequential(
            _build_norm(before, by),
            nn.ReLU(),
            *_conv_and_norm(before, after, stride, by),
            nn.ReLU(),
            nn.Conv2d(after, after, 3, padding=1, bias=False),
        )
        self.shortcut = nn.Identity() if before == after else nn.Conv2d(before, after, 1, stride, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.residual(x) + self.shortcut(x)
        return output


def _build_preactivation_resnet(width: int, by: Normalization) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, width, 3, stride=2, padding=1, bias=False),
        _PreactivationBlock(width, width, 1, by),
        _PreactivationBlock(width, 2 * width, 2, by),
        _PreactivationBlock(2 * width, 4 * width, 2, by),
        _build_norm(4 * width, by),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(4 * width, 10),
    )
