"""Common mistakes in a user's codec are named before the run."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.exchange.codecs import Plain
from quorate.exchange.exchange import Exchange
from quorate.runs.preparation.codec_trial import try_own_codecs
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

    def wire(self, before):
        return before


@dataclass(frozen=True)
class WithoutState(Noisy):
    def encode(self, x, state, at):
        return x, ()


@pytest.mark.parametrize("source", ["torch", "numpy"])
def test_global_random_numbers_are_refused_unless_the_check_is_off(source):
    try_own_codecs(Exchange(Noisy("run")))
    with pytest.raises(RecipeError, match="encodes the same update in different ways"):
        try_own_codecs(Exchange(Noisy(source)))
    try_own_codecs(Exchange(Noisy(source)), must_repeat=False)


@pytest.mark.integration
@pytest.mark.parametrize("command", ["check", "run"])
def test_two_return_values_are_refused_also_inside_a_chain(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    codec = [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.1}, {"name": f"{__name__}:WithoutState"}]
    recipe = write_recipe(tmp_path, {"codec": codec})
    assert "must return three values" in refusal(monkeypatch, capsys, command, recipe)


class Remembering(Plain):
    def encode(self, x, state, at):
        self.scale = x.norm()
        return x / self.scale, (), state

    def decode(self, head, side, like, at):
        return head * self.scale


def test_decoding_from_attributes_is_refused_and_trials_leave_the_codec_unchanged():
    codec = Remembering()
    with pytest.raises(RecipeError, match="depends on the last call of `encode`"):
        try_own_codecs(Exchange(codec))
    try_own_codecs(Exchange(codec), is_new=False)
    assert vars(codec) == {}


def test_a_decoder_that_draws_noise_and_overwrites_its_message_is_not_refused():
    class Dithering(Noisy):
        def encode(self, x, state, at):
            return x, (x.norm(),), state

        def decode(self, head, side, like, at):
            return head * side[0].mul_(2) + torch.rand(len(head))

    try_own_codecs(Exchange(Dithering()))


def test_an_assumed_sum_is_refused_unless_the_run_is_stored():
    class Undeclared(Noisy):
        wire = Plain.wire

    with pytest.raises(RecipeError, match="does not say whether its messages may be summed"):
        try_own_codecs(Exchange(Undeclared()))
    try_own_codecs(Exchange(Undeclared()), is_new=False)


def test_a_missing_method_is_named():
    class Empty(Plain):
        pass

    with pytest.raises(RecipeError, match="has no method `encode`"):
        try_own_codecs(Exchange(Empty()))
