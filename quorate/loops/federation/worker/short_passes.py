"""Ends each pass over a training loader after one step, which takes a script through its remaining epochs quickly."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

from quorate.core.torch_internals import LoaderIterator, count_loaded_batches
from quorate.loops.script.hooks import replace_attributes


class ShortPasses:
    """A pass is one of training if the script has made a step since its last batch; all others stay whole."""

    def __init__(self) -> None:
        self.steps = 0
        """The script's steps since `shorten` began."""
        self.ended = 0
        """The passes that were ended early."""
        self._loaded_at: WeakKeyDictionary[Any, int] = WeakKeyDictionary()

    @contextmanager
    def shorten(self) -> Iterator[None]:
        """Change all `DataLoader` objects within this context, which must begin within a step."""
        load = LoaderIterator.__next__

        def load_unless_trained(iterator: Any) -> Any:
            if count_loaded_batches(iterator) and self._loaded_at.get(iterator) != self.steps:
                self.ended += 1
                raise StopIteration
            self._loaded_at[iterator] = self.steps
            return load(iterator)

        with replace_attributes(LoaderIterator, __next__=load_unless_trained):
            yield
