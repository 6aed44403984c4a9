"""The models of a run's folds, in its subfolder `folds`; a resumed run trains only those that are missing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from quorate.core.trees import Tree, leaf
from quorate.core.warning_kinds import Expense
from quorate.federated.fold_evaluation import evaluate_folds
from quorate.federated.folds import Fold, FoldDesign
from quorate.network.serialization import load_tree, save_tree
from quorate.statistics import Procedure
from quorate.statistics.evaluation.site_mean import average_site_aucs
from quorate.statistics.results import Validation
from quorate.tasks.records import Schema

PARAMETERS = "parameters"
"""The key of the trained parameters (d,) in a fold's tree."""
ABSENT = "absent"
"""The key, in a federated fold's tree, of the sites (k,) that trained the run's model but not this fold's."""
_TRAINED = "Each model was trained from the same initial parameters and with the same settings as the final one."
_ENCODED = "The scales and categories of the predictors were determined once, not in each fold."


class FoldFiles:
    """Keeps a tree for each fold: the progress of its training, and in the end its `parameters` (d,).

    Args:
        run: The run's folder.
        names: The names of the sites by their numbers, for warnings.
        before_0_10: Whether the run began with version 0.9 or earlier, which ranks all sites' predictions together.
    """

    def __init__(self, run: Path, names: Mapping[int, str] | None = None, before_0_10: bool = False) -> None:
        self._before_0_10 = before_0_10
        self._folder, self._names = run / "folds", names or {}

    def _path(self, fold: Fold) -> Path:
        """Return the path of the safetensors file of the model trained without this fold."""
        return self._folder / f"without-{fold.describe().replace(' ', '-')}.safetensors"

    def load(self, fold: Fold) -> Tree:
        """Return the tree that was last saved for a fold; {} if there is none."""
        return load_tree(self._path(fold)) if self._path(fold).exists() else {}

    def save(self, fold: Fold, tree: Tree) -> None:
        """Replace a fold's tree; it is on the disk when this returns."""
        self._folder.mkdir(exist_ok=True)
        save_tree(self._path(fold), tree)

    def is_trained(self, fold: Fold) -> bool:
        """Return whether a fold's training has ended."""
        return PARAMETERS in self.load(fold)

    def evaluate(
        self, schema: Schema, design: FoldDesign, count: int, unseen: Tensor | None = None
    ) -> Procedure[Validation]:
        """Evaluate the fold models of one validation design on their held-out rows, as a procedure over the sites.

        Args:
            count: The number of folds, or of sites.
            unseen: The parameters (d,) to use for a site that has no fold model; they must not have been trained on its
                rows.
        """
        folds = [Fold(design, number) for number in range(count)]
        trees = [self.load(fold) for fold in folds]
        models = [leaf(tree, PARAMETERS) if unseen is None or PARAMETERS in tree else unseen for tree in trees]
        validation = yield from evaluate_folds(schema, design, torch.stack(models))
        if not self._before_0_10:
            validation = average_site_aucs(validation)
        warnings = [
            Expense(
                f"the model without {fold.describe(self._names)} also lacks sites that took part in none of its"
                " rounds: " + ", ".join(self._names.get(site, f"client {site}") for site in leaf(tree, ABSENT).tolist())
            )
            for fold, tree in zip(folds, trees, strict=True)
            if ABSENT in tree and len(leaf(tree, ABSENT))
        ]
        method = f"{validation.method} {_TRAINED}{f' {_ENCODED}' * bool(schema.predictors)}"
        return validation.model_copy(update={"method": method, "warnings": (*validation.warnings, *warnings)})
