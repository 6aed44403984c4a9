import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import load
from tests.federated_runs import write_federated

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")

NOISE = {"clip_norm": 1.0, "noise_multiplier": 1.0}
SUMS = {**NOISE, "secure_aggregation": True}
EXAMPLES = {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}


@pytest.mark.parametrize(
    ("changes", "problem", "hint"),
    [
        ({"privacy": {"noise_multiplier": 1.0}}, "without `clip_norm` protects nobody", "clip_norm = 1.0"),
        ({"privacy": {"example_noise_multiplier": 1.0}}, "protects no example", "example_clip_norm"),
        ({"privacy": {"max_epsilon": 1.0}}, "limits nothing without noise", "noise_multiplier"),
        ({"privacy": {"clip_quantile": 0.5}}, "has no initial value", "clip_norm = 0.1"),
        ({"privacy": {**NOISE, "clip_quantile": 0.5, "noise": "tree"}}, 'noise = "tree" rules that out', "leave out"),
        ({"privacy": {**SUMS, "clip_quantile": 0.5}}, "secure aggregation rules that out", "leave out"),
        (
            {"privacy": NOISE, "aggregator": {"name": "median", "f": 1}},
            "not on the result of other aggregators",
            '"mean"',
        ),
        ({"privacy": NOISE, "algorithm": {"name": "scaffold"}}, "`scaffold` computes more", '"fed_avg"'),
        ({"privacy": NOISE, "algorithm": {"name": "fed_nova"}}, "`fed_nova` computes more", '"fed_avg"'),
        ({"privacy": NOISE, "selection": {"name": "weighted"}}, "selects clients by their data", '"poisson"'),
        ({"privacy": NOISE, "selection": {"name": "power_of_choice"}}, "by their data", '"poisson"'),
        ({"privacy": NOISE, "selection": {"name": "by_speed", "within": 9.0}}, "selected at random", '"tree"'),
        ({"privacy": {**NOISE, "noise": "distributed"}}, "only secure aggregation keeps", "secure_aggregation = true"),
        ({"privacy": {**SUMS, "noise": "local"}}, "longer than secure aggregation can encode", '"distributed"'),
        ({"privacy": {**NOISE, "clip_norm": float("inf")}}, "must be a finite number", "clip_norm = 1.0"),
        ({"privacy": EXAMPLES, "selection": {"name": "power_of_choice"}}, "by their losses", '"uniform"'),
        ({"privacy": NOISE, "program": {"late": "buffer"}}, "may hold two updates of one client", 'late = "drop"'),
        ({"selection": {"name": "poisson"}}, "only synchronous rounds with noise", '"uniform"'),
        ({"privacy": SUMS, "selection": {"name": "poisson"}}, "fewer clients than secure aggregation", '"uniform"'),
        (
            {"privacy": NOISE, "selection": {"name": "poisson"}, "program": {"over_selection": 0.5}},
            "would cut a round",
            "over_selection = 0",
        ),
        ({"privacy": {**NOISE, "noise": "local"}, "program": {"audits": 1}}, "can't recompute", "audits = 0"),
        (
            {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}, "algorithm": {"name": "ditto"}},
            "may train differently",
            '"fed_avg"',
        ),
    ],
)
def test_settings_that_weaken_the_privacy_guarantee_are_refused(tmp_path, changes, problem, hint):
    with pytest.raises(RecipeError) as caught:
        load(write_federated(tmp_path, changes)).plan(12)
    assert problem in caught.value.problem
    assert hint in caught.value.hint


def test_an_asynchronous_server_needs_noise_that_assumes_no_sampling(tmp_path):
    path = write_federated(tmp_path, {"privacy": NOISE})
    text = (
        path.read_text()
        .replace('name = "federated"', 'name = "fed_buff"')
        .replace("cohort = 4", "concurrency = 4\nbuffer = 3")
    )
    path.write_text(text)
    with pytest.raises(RecipeError, match="two updates of one client"):
        load(path).plan(12)
    path.write_text(text.replace("clip_norm = 1.0", 'clip_norm = 1.0\nnoise = "tree"'))
    assert "private clients" in dict(load(path).plan(12).summary)


def test_programs_that_would_ignore_the_table_are_refused(tmp_path):
    text = write_federated(tmp_path, {"privacy": NOISE}).read_text()
    for line in ("rounds = 12\n", "cohort = 4\n", "epochs = 2\n", "[comparison]\nclients = 4\n"):
        text = text.replace(line, "")
    path = tmp_path / "synchronous.toml"
    path.write_text(text.replace('"federated"', '"synchronous_sgd"').replace("[program]", "[program]\nsteps = 3"))
    with pytest.raises(RecipeError, match=r"no use for \[privacy\]"):
        load(path)


def test_a_user_s_selection_is_not_taken_for_the_built_in_one_of_its_name(tmp_path):
    (tmp_path / "own_selection.py").write_text(
        "def uniform(candidates, count, rand, known):\n    return candidates[:count]\n"
    )
    with pytest.raises(RecipeError, match="needs clients that are selected at random"):
        load(write_federated(tmp_path, {"privacy": NOISE, "selection": {"name": "own_selection.py:uniform"}}))
