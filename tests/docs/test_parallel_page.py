"""The recipe and the model of `docs/parallel.md` are valid."""

from __future__ import annotations

import re
from pathlib import Path

from torch import nn

from quorate.runs.recipe import recipe

PAGE = (Path(__file__).parents[2] / "docs" / "parallel.md").read_text()


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)


def test_the_recipe_of_the_page_needs_an_optimizer_only(tmp_path):
    (pipeline,) = blocks("toml")
    read = recipe.parse(pipeline + '[optimizer]\nname = "sgd"\nlr = 0.1\n', "page", tmp_path)
    assert (read.tables["program"]["name"], read.tables["activation_codec"][0]["name"]) == ("pipeline", "int8")


def test_the_model_of_the_page_has_one_matrix_for_embedding_and_head():
    (source,) = blocks("python")
    names = {"nn": nn}
    exec(source, names)
    model = names["model"]()
    assert model.get_parameter("head.weight") is model.get_parameter("embedding.weight")
