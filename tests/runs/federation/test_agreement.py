"""A server and its clients number the classes of their texts and images alike, or don't train together."""

from __future__ import annotations

import pytest

from quorate.engines.grpc.admission import recipe_problem
from quorate.engines.grpc.protocol import PROTOCOL, Hello
from quorate.runs.federation.agreement import column_fingerprints, fingerprints, list_differences
from quorate.runs.recipe.recipe import parse
from quorate.tasks.text import text
from tests.runs.federation.recipes import RECIPE

LISTED = [{"name": "label", "kind": "category", "categories": ["a", "b", "c"]}]


def load(folder, classes, features=()):
    for name in classes:
        (folder / "texts" / name).mkdir(parents=True)
        for number in range(10):
            (folder / "texts" / name / f"{number}.txt").write_text(f"text {number} of {name}")
    return text(recipe_folder=folder, data=folder, folder="texts", features=features)


@pytest.mark.integration
@pytest.mark.parametrize(("own", "features", "fits"), [("ab", (), True), ("bc", (), False), ("bc", LISTED, True)])
def test_a_client_with_other_classes_is_refused_unless_the_recipe_lists_all(tmp_path, own, features, fits):
    server, client = load(tmp_path / "server", "ab", features), load(tmp_path / "client", own, features)
    problem = recipe_problem(
        Hello(protocol=PROTOCOL, configuration={}, facts=column_fingerprints(client)), column_fingerprints(server)
    )
    assert problem is None if fits else "other classes" in problem
    assert set(client.train.y.tolist()) == ({1, 2} if features else {0, 1})


def test_the_study_is_compared_only_if_it_is_set(tmp_path):
    plain, same, other = (
        parse(RECIPE.format(rounds=1) + each, "a", tmp_path)
        for each in ("", "[study]\nmin_cell = 5", "[study]\nmin_cell = 1")
    )
    assert list_differences(plain, same) == []
    assert list_differences(plain, other) == ["study"]
    assert fingerprints(plain) == fingerprints(same)
    assert fingerprints(other).keys() - fingerprints(plain).keys() == {"setting study.min_cell"}
