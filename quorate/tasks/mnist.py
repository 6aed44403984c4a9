"""MNIST, or any data set in the same file format, such as Fashion-MNIST: 28 x 28 pixels, ten classes.

Source of the models `2nn` and `cnn`: McMahan, Moore, Ramage, Hampson and Aguera y Arcas, "Communication-efficient
learning of deep networks from decentralized data", AISTATS 2017, section 3. Source of `sigmoid_mlp`: the code of Chen,
Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant gradients", ICML 2018.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.core.registry import ADDED
from quorate.tasks import Data, Task, accuracy
from quorate.tasks.data.stored import make_placeholders
from quorate.tasks.readers import find, require_labels
from quorate.tasks.readers.idx import read_idx

Model = Literal["mlp", "2nn", "cnn", "sigmoid_mlp"]

_PIXEL_MEAN = 0.1307  # of MNIST's training images
_PIXEL_DEVIATION = 0.3081


def mnist(
    *,
    data: Path | None = None,
    folder: str = "mnist",
    model: Model = "2nn",
    standardize: Annotated[bool, ADDED] = False,
) -> Task:
    """Classify handwritten digits.

    Args:
        data: the data folder.
        folder: the subfolder of the data folder with `train-images-idx3-ubyte`, `train-labels-idx1-ubyte`,
            `t10k-images-idx3-ubyte` and `t10k-labels-idx1-ubyte`, each plain or `.gz`. Without a folder `mnist`, the
            files are also looked for in the data folder itself.
        model: `2nn` has two hidden layers of 200 (199,210 parameters), `mlp` of 1024 and 192 (1,002,570), `cnn` two
            convolutions of 5 x 5 and a hidden layer of 512 (1,663,370). `sigmoid_mlp` has hidden layers of 800 and
            500 (1,033,510), and a sigmoid between its last layer and the cross-entropy.
        standardize: subtract 0.1307 from the pixels and divide them by 0.3081, which are the mean and the standard
            deviation of MNIST's training images.

    Returns:
        A task with x (n, 784), for `cnn` (n, 1, 28, 28), float32: the pixels divided by 255, so in [0, 1] and not
        centered unless `standardize` is set. y is (n,), int64.

    Raises:
        DataError: if a file is missing or invalid.
    """
    train, test = make_placeholders() or _read_splits(data, folder, model, standardize)
    return Task(
        model=lambda: _build_model(model),
        loss=functional.cross_entropy,
        train=train,
        test=test,
        metrics={"accuracy": accuracy},
    )


def _read_splits(data: Path | None, folder: str, model: Model, standardize: bool) -> tuple[Data, Data]:
    """Return the training and test images."""
    first = "train-images-idx3-ubyte"
    folders = (folder, ".") if folder == "mnist" else (folder,)
    home = find(data, *(f"{place}/{first}{end}" for place in folders for end in ("", ".gz"))).parent
    splits = _read_split(home, "train", model), _read_split(home, "t10k", model)
    if standardize:
        for split in splits:
            split.x.sub_(_PIXEL_MEAN).div_(_PIXEL_DEVIATION)
    return splits


def _read_split(home: Path, part: str, model: Model) -> Data:
    """Read the "train" or "t10k" split from a folder of IDX files, scaled to [0, 1] and shaped for the model."""
    images, labels = (
        find(home, f"{part}-{name}", f"{part}-{name}.gz") for name in ("images-idx3-ubyte", "labels-idx1-ubyte")
    )
    x, y = read_idx(images, 3), read_idx(labels, 1)
    if x.shape[1:] != (28, 28):
        raise DataError(
            f"`{images}` holds images of {x.shape[1]} x {x.shape[2]} pixels, not 28 x 28",
            "use the original MNIST files",
        )
    require_labels(labels, y, len(x), 10)
    return Data((x.unsqueeze(1) if model == "cnn" else x.flatten(1)).float() / 255, y.long())


def _build_model(model: Model) -> nn.Module:
    """Build the named MNIST classifier: a CNN with two convolutions, or an MLP with two hidden layers."""
    if model == "cnn":
        return nn.Sequential(
            nn.Conv2d(1, 32, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(32, 64, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(64 * 7 * 7, 512),
            nn.ReLU(),
            nn.Linear(512, 10),
        )
    if model == "sigmoid_mlp":
        return nn.Sequential(
            nn.Linear(784, 800), nn.ReLU(), nn.Linear(800, 500), nn.ReLU(), nn.Linear(500, 10), nn.Sigmoid()
        )
    first, second = (200, 200) if model == "2nn" else (1024, 192)
    return nn.Sequential(nn.Linear(784, first), nn.ReLU(), nn.Linear(first, second), nn.ReLU(), nn.Linear(second, 10))
