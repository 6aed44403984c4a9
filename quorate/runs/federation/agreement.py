"""Fingerprints of what a federation's server and clients must agree on: shared settings and the task's code."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors import safe_open
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.pinned_weights import find_tensor_file
from quorate.engines.grpc.data_comparison import Compare
from quorate.engines.grpc.protocol import (
    _UNTRAINED,
    BASE_PREPROCESSOR,
    BASE_REVISION,
    BASE_WEIGHTS,
    CLASSES,
    COLUMNS,
    COMPARES,
    FILE,
    FROZEN,
    LIMIT,
    SETTING,
    differing_keys,
)
from quorate.federated.round_settings import least_samples
from quorate.runs.federation.own_results import limit_comparisons
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task
from quorate.tasks.data import SKIP
from quorate.tasks.data.description import Description, Difference, describe, differences, judge_by_rules
from quorate.tasks.data.test_share import fill_test_share
from quorate.tasks.data_gate import list_pretrained_models
from quorate.tasks.models.digests import digest_tensor
from quorate.tasks.models.identity import BaseIdentity
from quorate.training.training import Training

_IGNORED = ("availability",)  # tables of a recipe that may differ between server and clients
_OWN = (SKIP,)  # settings of a task that depend on the data alone
_OF_SERVER = {
    *("rounds", "cohort", "over_selection", "partial", "late", "max_staleness", "quorum", "concurrency", "buffer"),
    *("staleness_power", "deadline", "gathering", "patience", "audits", "tolerance"),
}
"""Keys of [program] that the server alone uses."""
WAITING = frozenset({"deadline", "gathering", "patience"})
"""The server's timeout keys of [program], which may differ when a run is resumed."""
NOT_COMPARED: tuple[dict[str, float], Compare] = {}, lambda others: ()
"""The return value of `make_data_comparison` for data that are not compared."""
_MOST = 56  # fingerprints and limits; a client reports at most 64 facts


def list_differences(stored: Recipe, given: Recipe) -> list[str]:
    """Return the names of the tables and settings in which a recipe differs from that of a stored run."""

    def hash_parts(recipe: Recipe) -> dict[str, str]:
        parts = {"seed": recipe.seed, "workers": recipe.workers, **_tables_to_compare(recipe)}
        return {key: _sha256(value) for key, value in parts.items()}

    return differing_keys(hash_parts(stored), hash_parts(given))


def fingerprints(recipe: Recipe) -> dict[str, float]:
    """Return a numeric hash of each setting that affects the clients' computation, and of each file of the task's code.

    The task must have been loaded. A recipe with very many settings gets one hash per table instead.
    """
    tables = _tables_to_compare(recipe)
    if recipe.plan(recipe.workers).federated:
        tables["program"] = {key: each for key, each in tables["program"].items() if key not in _OF_SERVER}
    computed = {"training": recipe.gradients, "buffers": recipe.buffers, "privacy": recipe.privacy}
    for name, settings in (computed | {"early_stopping": recipe.early_stopping}).items():
        tables[name] = settings.model_dump(mode="json", exclude_defaults=True, exclude={"ledger", "patience", "mode"})
    if not (recipe.privacy._keeps_results and recipe.privacy.noise_multiplier):  # which takes the loss out of replies
        tables["privacy"].pop("results_by_client", None)
    if recipe.self_check.plain:
        tables["self_check"] = {"plain": sorted(recipe.self_check.plain)}
    whole = {"seed": recipe.seed, "workers": recipe.workers}
    files = {f"{FILE}{name}": _numeric_hash(text) for name, text in _read_task_code(recipe.folder)[: _MOST // 4]}
    single = whole | {
        f"{name}.{key}": each
        for name, table in tables.items()
        for key, each in (table.items() if isinstance(table, Mapping) else [("", table)])
    }
    chosen = single if len(single) + len(files) <= _MOST else whole | tables
    return files | {f"{SETTING}{name.removesuffix('.')}": _numeric_hash(value) for name, value in chosen.items()}


def fingerprints_and_limits(recipe: Recipe) -> dict[str, float]:
    """Return the `fingerprints` and, if there is room, the settings that a client may choose more strictly."""
    found, limits = fingerprints(recipe), {f"{LIMIT}{name}": value for name, value in _limits(recipe).items()}
    return found | limits if len(found) + len(limits) <= _MOST else found


def _limits(recipe: Recipe) -> dict[str, float]:
    """Return the values of the settings that a client may choose more strictly than the server, unlimited ones too."""
    privacy, program = recipe.privacy, recipe.program.keywords
    if not recipe.plan(recipe.workers).federated:
        return {}
    found = {f"program.require {name}": least for name, least in (program.get("require") or {}).items()}
    found["program.require samples"] = least_samples(program.get("require"))
    found["privacy.max_epsilon"] = sys.float_info.max if privacy.max_epsilon is None else privacy.max_epsilon
    if privacy.noise != "distributed":  # else each client's part of the noise depends on it
        found["privacy.min_clients"] = float(privacy.min_clients)
    return found


def _tables_to_compare(recipe: Recipe) -> dict[str, Any]:
    """Return the recipe's tables without the entries that may differ between server and clients."""
    tables = {key: table for key, table in recipe.tables.items() if key not in _IGNORED}
    task = {key: value for key, value in tables["task"].items() if key not in _OWN}
    is_old_base = recipe.base_model is not None and recipe.base_model.is_old
    if recipe.task_properties.reads_images and is_old_base and list_pretrained_models(task, recipe.folder):
        task["preprocessing"] = "0.3"  # as the stored run loads its images, whatever its recipe says
    # Beside `held_out`, it matters whether a recipe states the default of `test`.
    if recipe.task_properties.reads_table and (recipe.rules.before_0_5 or not tables["program"].get("held_out")):
        task = fill_test_share(task)
    study = recipe.study.model_dump(mode="json", exclude_defaults=True)
    return tables | {"task": task} | ({"study": study} if study else {})


def require_common_scale(task: Task, recipe: Recipe) -> None:
    """Reject high-bit-depth images whose pixel range is inferred from one site's data instead of set in the recipe.

    Raises:
        RecipeError: with the setting to write.
    """
    if "pixel_range" in task.settled and "pixel_range" not in recipe.tables["task"]:
        raise RecipeError(
            "the images have more than 8 bits, and all sites of a federation must scale them in the same way",
            "name the values of black and white in [task] of everybody's recipe, such as pixel_range = [0, 4095] for 12"
            " bits; `quorate check` shows the range of this site's images",
        )


def column_fingerprints(task: Task) -> dict[str, float]:
    """Return numeric hashes of the task's column names and of its class names, if it has any."""
    names = task.train.columns or task.test.columns
    found = {COLUMNS: _numeric_hash([name.strip().lower() for name in names])} if names else {}
    features = task.settled.get("features")
    if isinstance(features, list) and features and (classes := features[-1].get("categories")):
        found[CLASSES] = _numeric_hash([name.strip().lower() for name in classes])
    return found


def base_model_fingerprints(base: BaseIdentity | None, *, of_server: bool = False) -> dict[str, float]:
    """Return a numeric hash of each digest of a base model; a server adds the revision that clients need."""
    base = base or BaseIdentity()
    digests = {BASE_WEIGHTS: base.weights, BASE_PREPROCESSOR: base.preprocessor, FROZEN: base.frozen}
    found = {name: _numeric_hash(digest) for name, digest in digests.items() if digest}
    return found | ({f"{BASE_REVISION}{base.name}@{base.revision}": 0.0} if of_server and base.revision else {})


def _identify_untrained_weights(training: Training, *, whole: bool = False) -> dict[str, float]:
    """Return a numeric hash of the tensors in `weights` that training never changes; {} without `weights`.

    Trained tensors may differ: rounds replace them, unless they are a client's personal layers.

    Args:
        whole: Whether they count, too, since replicas exchange only updates and would stay apart.
    """
    if training.task.weights is None:
        return {}
    model = training.gradient.objective.model
    tensors = dict[str, Tensor](model.named_parameters(remove_duplicate=False))
    tensors.update(model.named_buffers(remove_duplicate=False))
    places = {name.removeprefix("model.") for name, _, _ in training.layout.places}
    trained = {id(each) for name, each in tensors.items() if name in places}  # tied weights have several names
    ignored = {name for name, each in tensors.items() if id(each) in trained or name.endswith("num_batches_tracked")}
    if whole:
        ignored.clear()
    with safe_open(find_tensor_file(training.task.weights), "pt") as file:
        digests = {name: digest_tensor(file.get_tensor(name)) for name in set(file.keys()) - ignored}
    return {_UNTRAINED: _numeric_hash(digests)}


def _expect_untrained_weights(training: Training, *, whole: bool = False) -> dict[str, float]:
    """Return `_identify_untrained_weights` for a server. The clients of an earlier run go on as they began."""
    return {} if training.task.rules.before_0_6 else _identify_untrained_weights(training, whole=whole)


def describe_test_data(task: Task, recipe: Recipe) -> Description | None:
    """Summarise the server's test data, so that clients can compare their data with it; None if this is disabled."""
    return describe(task.test) if recipe.federation.compare_data and not task.test.of_parties else None


def make_data_comparison(task: Task, rows: Tensor, recipe: Recipe) -> tuple[dict[str, float], Compare]:
    """Return the fact that tells the server this client compares data, and the function that does the comparison.

    Args:
        rows: (n,), positions of the client's training samples.
    """
    own = describe(task.train, rows, shared=False) if recipe.federation.compare_data else None
    if own is not None and recipe.tables["task"].get("classes") and CLASSES in column_fingerprints(task):
        # The recipe numbers the classes by their names, and a site may have any of them.
        own = own.model_copy(update={"columns": tuple(each for each in own.columns if each.name != "y")})
    if own is None:
        return NOT_COMPARED

    def find_differences(others: Description) -> list[Difference]:
        found = differences(own, others, tells_counts=not recipe.privacy._hides_data)
        return judge_by_rules(found, recipe.rules, is_study=not recipe.plan(recipe.workers).trains)

    compare: Compare = find_differences
    if recipe.privacy._keeps_results:
        compare = limit_comparisons(compare, most=1)
    return {COMPARES: 1.0}, compare


def _read_task_code(folder: Path) -> list[tuple[str, str]]:
    """Return name and text of the loaded modules in a recipe's folder; line ends and a byte-order mark don't count."""
    found, within = {}, f"{folder.resolve()}{os.sep}"
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if not file or "site-packages" in str(file) or name.partition(".")[0] == "quorate":
            continue
        path = os.path.abspath(file)
        if not path.startswith(within) or "site-packages" in path:
            continue
        try:
            found[path.removeprefix(within)] = Path(path).read_text(encoding="utf-8-sig")
        except (OSError, UnicodeDecodeError):
            continue  # a compiled module, or one that is gone
    return sorted(found.items())


def _sha256(value: Any) -> str:
    """Return the hexadecimal SHA-256 digest of a value's JSON with sorted keys."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _numeric_hash(value: Any) -> float:
    """Return a hash of 52 bits, which a float holds exactly."""
    return float(int(_sha256(value)[:13], 16))
