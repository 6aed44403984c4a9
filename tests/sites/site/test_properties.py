"""Whatever the recipe, and whatever its server asks for, a site keeps its rules.

Each seed gives a data folder, rules and recipes. The site runs twice, with other values in all forbidden places. Then
its messages must be equal, rest on enough people, and compose to an epsilon within its limits.

    QUORATE_CASES=2000 pytest -s tests/sites/site/test_properties.py
    QUORATE_CASES=1 QUORATE_FIRST_SEED=17 pytest tests/sites/site/test_properties.py
"""

import math
import os

import pytest
from scipy.stats import norm

from quorate.core import registry
from quorate.core.settings import PrivacySettings
from tests.sites.site.properties import cases, composition, oracles
from tests.sites.site.properties.running import Bench
from tests.sites.site.properties.summary import Summary
from tests.sites.site.properties.task_settings import COMMON, TASKS

CASES = int(os.environ.get("QUORATE_CASES", "36"))
FIRST_SEED = int(os.environ.get("QUORATE_FIRST_SEED", "0"))
_SHOWN = 3  # failing cases that are printed in full


def test_each_setting_of_each_task_has_a_generator():
    assert set(TASKS) == set(registry.names("task"))
    for name, kind in TASKS.items():
        task = registry.find("task", name)
        settings = {*registry.settings(task), *registry.common_keys("task", task)} - {"data", "recipe_folder"}
        assert {*kind.settings, *COMMON} == settings, name


@pytest.mark.integration
def test_each_setting_of_privacy_is_generated():
    offers = (offer for seed in range(1000) for offer in cases.generate(seed).offers)
    assert {key for each in offers for key in each.recipe.get("privacy", ())} == set(PrivacySettings.model_fields)


def test_the_composition_is_that_of_the_analytic_gaussian_mechanism():
    # Balle and Wang, "Improving the Gaussian mechanism for differential privacy", ICML 2018, theorem 8
    releases, shift = [composition.Release(4.0, samples=2)] * 3 + [composition.Release(2.0)], math.sqrt(3 / 4 + 1 / 4)
    delta = norm.cdf(shift / 2 - 3 / shift) - math.exp(3) * norm.cdf(-shift / 2 - 3 / shift)
    assert composition.excess(releases, delta, 3.0) is None
    assert composition.excess(releases, delta, 2.9) == pytest.approx(3.0, rel=1e-3)


@pytest.mark.slow
@pytest.mark.timeout(300 + 5 * CASES)
def test_a_site_keeps_its_rules(tmp_path):
    bench, summary, failures = Bench(tmp_path), Summary(), []
    for seed in range(FIRST_SEED, FIRST_SEED + CASES):
        case = cases.generate(seed)
        try:
            first, second = bench.run(case, 0), bench.run(case, 1)
            holes = oracles.find_holes(case, first, second)
            if any(oracles.dependence(first, second)) and any(oracles.dependence(first, bench.run(case, 0))):
                holes.append(oracles.Hole("messages don't repeat", "some randomness is not seeded by this test"))
        except Exception as error:
            error.add_note(str(case))
            raise
        summary.add(case, first, holes)
        if holes:
            failures.append("\n".join([*(f"{kind}: {detail}" for kind, detail in dict(holes).items()), str(case)]))
    print(summary)
    if failures:
        pytest.fail("\n\n".join([f"{len(failures)} of {CASES} cases fail", *failures[:_SHOWN]]), pytrace=False)

    total = summary.total
    if CASES >= 30:
        assert total["trained"] >= 0.35 * total["offers"]
        assert min(total["noisy"], total["counts"], total["evaluations"]) >= CASES / 40
    if CASES >= 2000:
        trained = {name for name, numbers in summary.tasks.items() if numbers["trained"]}
        assert trained == {name for name, kind in TASKS.items() if kind.trains}
