"""Sites notice that their data have other codes or units, whatever people they have, and say no value to others."""

from __future__ import annotations

import pytest
import torch

from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.data.description import Description, describe, differences
from quorate.tasks.data.samples import Samples
from quorate.tasks.digits import digits
from quorate.tasks.partitions.dirichlet import dirichlet

NAMES = ("weight", "height", "temperature", "glucose", "sex")


def people(seed, n=60, names=NAMES, classes=lambda y: y, **changes):
    """Return data of random people; `weight=lambda kg: 1000 * kg` changes a column."""
    generator = torch.Generator().manual_seed(seed)
    normal = torch.randn(4, n, generator=generator)
    columns = {
        "weight": 75 + 12 * normal[0],
        "height": 170 + 10 * normal[1],
        "temperature": 37 + 0.6 * normal[2],
        "glucose": 5.5 * (0.25 * normal[3]).exp(),
        "sex": torch.randint(2, (n,), generator=generator).float(),
    }
    changed = [changes.get(name, lambda each: each)(each) for name, each in columns.items()]
    data = Data(torch.stack(changed, 1), classes(torch.randint(2, (n,), generator=generator)))
    object.__setattr__(data, "columns", names)
    return data


SERVER = describe(people(0, 300))


def compared(data, others=SERVER):
    return differences(describe(data, shared=False), others)


@pytest.mark.parametrize("n", [25, 60, 400])
@pytest.mark.parametrize(
    ("column", "change", "how"),
    [
        ("weight", lambda kg: 1000 * kg, "unlikely"),
        ("weight", lambda kg: 2.2 * kg, "suspect"),
        ("height", lambda cm: cm / 100, "unlikely"),
        ("temperature", lambda celsius: 1.8 * celsius + 32, "suspect"),
        ("glucose", lambda mmol: 18 * mmol, "unlikely"),
        ("weight", lambda kg: (kg - 75) / 12, "unlikely"),
        ("sex", lambda code: code + 1, "unlikely"),
        ("sex", lambda code: 2 * code - 1, "unlikely"),
    ],
)
def test_another_unit_or_code_is_noticed_in_its_column_alone(n, column, change, how):
    (found,) = compared(people(7, n, **{column: change}))
    assert found.how == how
    assert f"`{column}`" in found.public
    assert not any(sign.isdigit() for sign in found.public)
    assert " here, but " in found.problem


@pytest.mark.parametrize("n", [4, 25, 400])
def test_population_shift_is_not_reported_as_a_mismatch(n):
    assert compared(people(7, n)) == []
    assert compared(people(7, n, sex=torch.zeros_like, weight=lambda kg: kg - 20, classes=torch.ones_like)) == []


@pytest.mark.parametrize(("classes", "how"), [(lambda y: y + 1, "unlikely"), (lambda y: 2 * y - 1, "unlikely")])
def test_other_codes_of_the_classes_are_named_with_their_values(classes, how):
    (found,) = compared(people(7, classes=classes))
    codes = ", ".join(str(int(each)) for each in sorted(classes(torch.arange(2)).tolist()))
    assert found[:2] == ("`y` has other values", f"`y` has the values {codes} here, but 0, 1 there")
    assert found.how == how


def test_a_missing_category_is_named_and_a_further_one_to_the_site_only():
    names = ("weight", "height", "temperature", "glucose", "job_priest")
    (found,) = compared(people(7, names=names))
    assert found.public == "its table has other columns: it lacks `sex`; it has 1 column that the others lack"
    assert found.problem.endswith("it lacks `sex`; it has `job_priest`, which the others lack")
    assert found.how == "impossible"
    (found,) = compared(people(7, names=("height", "weight", *NAMES[2:])))
    assert found.problem == "the table has columns in another order: number 1 is `height`, not `weight`"
    assert compared(people(7, names=[f" {name.upper()}" for name in NAMES])) == []


@pytest.mark.integration
def test_label_skew_is_not_reported_as_a_mismatch():
    task = digits()
    others = describe(task.test)
    for shard in dirichlet(task.train, 10, Rand(0), alpha=0.1):
        assert differences(describe(task.train, shard, shared=False), others) == []


def test_pictures_of_another_range_are_noticed():
    pictures = torch.rand(40, 3, 4, 4, generator=torch.Generator().manual_seed(0))
    classes = torch.arange(40) % 4
    others = describe(Data(pictures, classes))
    for data in (Data(255 * pictures, classes), Samples(list(zip(255 * pictures, classes.tolist(), strict=True)))):
        (found,) = compared(data, others)
        assert found.public == "`x` has a different scale"


def test_shared_description_hides_rare_values_and_small_samples():
    rare = people(3, 200, classes=lambda y: torch.where(torch.arange(200) == 5, 7, y))
    described = describe(rare)
    y = described.columns[-1]
    assert (y.values, len(y.quantiles)) == ((), 3)
    assert all(each.quantiles is None for each in describe(people(3, 19)).columns)
    assert Description.model_validate_json(described.model_dump_json()) == described
