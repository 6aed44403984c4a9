"""Observes which people are in the samples that gradients, evaluations and counts really receive."""

from collections import Counter
from dataclasses import dataclass, field

from quorate.federated.client import Client
from quorate.federated.protected_updates import ProtectedUpdates
from quorate.tasks import Data
from quorate.tasks.columns import counting
from quorate.training.gradient import Gradient
from quorate.training.training import Training
from tests.sites.site.properties.formats import FIRST_LETTER, MARKERS


@dataclass
class Used:
    """The people of one request, by their markers.

    Args:
        trained: in the batches of plain gradients.
        shard: how many of the samples that the site trains on each has; DP-SGD draws from them.
        samples: number of these samples.
        evaluated: in the samples of an evaluation.
        counted: how many rows each has in the table that was counted last.
        hides_measure: an evaluation is part of the protected update.
    """

    trained: set = field(default_factory=set)
    shard: Counter = field(default_factory=Counter)
    samples: int = 0
    evaluated: set = field(default_factory=set)
    counted: Counter = field(default_factory=Counter)
    hides_measure: bool = False


def before_each_call(patch, owner, name, observe):
    """Have a function called with the arguments of another one, which works as before."""
    original = getattr(owner, name)

    def observed(*arguments, **named):
        observe(*arguments, **named)
        return original(*arguments, **named)

    patch.setattr(owner, name, observed)


class Observer:
    """Collects the people of the current request in `used`, while the patches of a `MonkeyPatch` last."""

    def __init__(self, task, patch):
        self._task, self.used = task, Used()
        before_each_call(patch, Gradient, "__call__", self._gradient)
        before_each_call(patch, Gradient, "descend", self._gradient)
        before_each_call(patch, Training, "outputs", self._outputs)
        before_each_call(patch, Data, "take", self._take)
        before_each_call(patch, counting, "count_rows", self._counts)
        before_each_call(patch, ProtectedUpdates, "protect", self._protect)
        # Coarsened rows would lose the markers that tell people apart.
        patch.setattr("quorate.sites.disclosure.training.model_inputs._write_rows", lambda data, rows: data)
        before_each_call(patch, counting, "coarsen_columns", self._counts)
        local = Client.local

        def observed_local(client, *arguments, **named):
            found = local(client, *arguments, **named)
            self.used.shard, self.used.samples = (
                Counter(self._people(client.training.train.x[found.shard])),
                len(found.shard),
            )
            return found

        patch.setattr(Client, "local", observed_local)

    def begin_request(self):
        self.used = Used(counted=self.used.counted)

    def _people(self, x):
        """Yield the people of each sample; see `formats`."""
        for sample in x:
            if self._task == "language_model":  # the first token of each document is stored as -1 - token
                tokens = {each if each >= 0 else -1 - each for each in sample.tolist()}
                yield from (each for each in tokens if 0 <= each - FIRST_LETTER < MARKERS)
            else:
                yield hash(sample.numpy().tobytes())

    def _gradient(self, gradient, parameters, batch, *others, **named):
        self.used.trained.update(self._people(gradient.data.x[batch.indices]))

    def _outputs(self, training, parameters, x):
        self.used.evaluated.update(self._people(x))

    def _take(self, data, indices, rand, stream=()):
        if tuple(stream) == ("evaluation",):
            self.used.evaluated.update(self._people(data.x[indices]))

    def _counts(self, columns, agreed):
        if all(each.origins is None for each in columns.values()):
            return  # stand-ins, whose rows were observed before they were coarsened
        self.used = Used(counted=Counter(columns["age"].values.to_list() if columns.has("age") else ()))

    def _protect(self, protected, messages, numbers, *others, **named):
        self.used.hides_measure = "measure" in numbers
