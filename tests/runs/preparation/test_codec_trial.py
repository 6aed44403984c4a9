"""Common mistakes in a user's codec are named before the run."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch

from quorate.exchange.codecs import Plain
from quorate.runs._preparation.codec_trial import try_own_codecs
from tests.commands import refusal, write_recipe


@dataclass(frozen=True)
class Noisy(Plain):
    source: str = "run"

    def encode(self, x, state, at):
        if self.source == "numpy":
            return x + np.random.rand(), (), state
        generator = at.own.generator() if self.source == "run" else None
        return x + torch.rand(len(x), generator=generator), (), state

    def decode(self, head, side, like, at):
        return head


@dataclass(frozen=True)
class WithoutState(Noisy):
    def encode(self, x, state, at):
        return x, ()


@pytest.mark.parametrize(("source", "count"), [("run", 0), ("torch", 1), ("numpy", 1)])
def test_global_random_numbers_get_a_warning(source, count):
    notes = []
    try_own_codecs(Noisy(source), notes.append)
    assert len(notes) == count


@pytest.mark.parametrize("command", ["check", "run"])
def test_two_return_values_are_refused_also_inside_a_chain(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    codec = [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.1}, {"name": f"{__name__}:WithoutState"}]
    recipe = write_recipe(tmp_path, {"codec": codec})
    assert "must return three values" in refusal(monkeypatch, capsys, command, recipe)
