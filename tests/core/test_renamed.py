"""Old names of members and arguments keep working, and warn."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace

import pytest

from quorate.core.renamed import renamed_arguments, renamed_members, with_renamed_arguments


@with_renamed_arguments(wide="width")
@renamed_members(wide="width", blow_up="scaled")
@dataclass(frozen=True)
class Box:
    width: int = 1

    def scaled(self, by):
        return replace(self, width=self.width * by)


def test_old_members_give_the_new_ones():
    with pytest.warns(DeprecationWarning, match=r"`Box\.wide` is `Box\.width` now"):
        assert Box(3).wide == 3
    with pytest.warns(DeprecationWarning, match="blow_up"):
        assert Box(3).blow_up(2) == Box(6)


def test_old_arguments_are_passed_on_under_their_new_names():
    with pytest.warns(DeprecationWarning, match="argument `wide`"):
        assert Box(wide=4) == Box(width=4)
    assert list(inspect.signature(Box).parameters) == ["width"]


def test_fields_can_be_replaced_by_their_old_names():
    with pytest.warns(DeprecationWarning, match="argument `wide`"):
        assert replace(Box(3), wide=4) == Box(4)


def test_both_names_at_once_are_an_error():
    @renamed_arguments(told="log")
    def run(*, log=print):
        return log

    with pytest.warns(DeprecationWarning, match="argument `told`"):
        assert run(told=len) is len
    with pytest.raises(TypeError, match="its old name `told`"):
        run(told=len, log=len)


def test_an_old_name_of_a_class_method_can_be_called_on_the_class():
    @renamed_members(of="from_width")
    class Square:
        @classmethod
        def from_width(cls, width):
            return cls, width

    with pytest.warns(DeprecationWarning, match="from_width"):
        assert Square.of(2) == (Square, 2)


def test_an_override_by_the_old_name_is_called_and_may_call_its_base():
    @renamed_members(described="describe")
    class Base:
        def describe(self):
            return "base"

    with pytest.warns(DeprecationWarning, match="describe"):

        class Own(Base):
            def described(self):
                return f"own {super().described()}"

    with pytest.warns(DeprecationWarning, match="describe"):
        assert Own().describe() == "own base"
