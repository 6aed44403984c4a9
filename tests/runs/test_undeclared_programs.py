"""A user's program and codec give the result of a plain loop, although they declare nothing."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.exchange.codecs import Plain

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
Y = X.sum(dim=1, keepdim=True)


def build_model():
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


async def descend_in_place(node, training, exchange, *, steps: int = 3, batch: int = 4, mistake: str = ""):
    start, shared, _ = node.restore({"parameters": training.initial()}, {})
    parameters = training.initial() if mistake == "initial" else shared["parameters"]
    for step in range(start, steps):
        loss, gradient = await node.compute(training.gradient, parameters, training.batch(node.rank, step, batch))
        total = await node.all_reduce(gradient.clone())
        if mistake != "shared":
            gradient = total
        gradient /= node.size
        parameters -= 0.1 * gradient
        if mistake != "commit":
            node.commit(step + 1, loss, {"parameters": parameters}, {})
    return None if mistake == "return" else parameters


def simulate(folder, is_checked=True, **settings):
    program = {"name": f"{__name__}:descend_in_place", **settings}
    task = quorate.Task(build_model, nn.MSELoss(), (X, Y), (X, Y))
    return quorate.simulate(task, workers=3, program=program, self_check={"enabled": is_checked}, out=folder)


@pytest.mark.integration
def test_writes_to_restored_and_received_tensors_reach_no_other_worker(tmp_path):
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(X), Y).backward()
        optimizer.step()
    torch.testing.assert_close(simulate(tmp_path).parameters["weight"], model.weight.detach())


@pytest.mark.integration
def test_workers_keep_their_own_tensors_when_one_crashes(tmp_path):
    data = (torch.ones(12, 3), torch.full((12, 1), 3.0))  # every step shrinks the distance to weights of 1 to 40 %
    task = quorate.Task(build_model, nn.MSELoss(), data, data)
    cluster = {"event": [{"at": "5 ms", "kind": "crash", "ranks": [2]}]}
    program = {"name": f"{__name__}:descend_in_place", "steps": 5, "batch": 2}
    run = quorate.simulate(task, workers=3, program=program, cluster=cluster, out=tmp_path)
    torch.testing.assert_close(run.parameters["weight"], torch.full((1, 3), 1 - 0.4**5))


@pytest.mark.integration
@pytest.mark.parametrize(("mistake", "message"), [("initial", "has written to"), ("return", "has returned nothing")])
@pytest.mark.filterwarnings("ignore:the program commits")
def test_a_mistake_is_named(mistake, message, tmp_path):
    with pytest.raises(QuorateError, match=message):
        simulate(tmp_path, mistake=mistake)


def test_shared_state_that_differs_gets_a_warning(tmp_path):
    with pytest.warns(QuorateWarning, match="commits `parameters` as shared, but it differs"):
        simulate(tmp_path, mistake="shared")


@pytest.mark.integration
def test_shared_state_that_differs_is_refused_when_members_change(tmp_path):
    task = quorate.Task(build_model, nn.MSELoss(), (X, Y), (X, Y))
    cluster = {"event": [{"at": "5 ms", "kind": "join", "ranks": [2]}]}
    program = {"name": f"{__name__}:descend_in_place", "steps": 500, "batch": 2, "mistake": "shared"}
    with pytest.raises(QuorateError, match="commits `parameters` as shared"):
        quorate.simulate(task, workers=3, program=program, cluster=cluster, record={"checkpoint": 0}, out=tmp_path)


def test_a_missing_commit_gets_a_warning(tmp_path):
    with pytest.warns(QuorateWarning, match="no step was committed"):
        simulate(tmp_path, mistake="commit")


@pytest.mark.usefixtures("shared_tensors")
def test_a_large_run_also_gets_copies_and_says_so(tmp_path, monkeypatch):
    expected = simulate(tmp_path / "small").parameters
    monkeypatch.setattr("quorate.runs.undeclared_programs._MANY_ENTRIES", 0)
    with pytest.warns(QuorateWarning, match="may take much memory"):
        torch.testing.assert_close(simulate(tmp_path / "large").parameters, expected)


@dataclass(frozen=True)
class Power(Plain):
    exponent: float = 1.0
    is_scaled: bool = False

    def encode(self, x, state, at):
        side = (x.norm().reshape(1),) if self.is_scaled else ()
        x = x / side[0] if side else x
        return (x.sign() * x.abs() ** self.exponent).bfloat16(), side, state

    def decode(self, head, side, like, at):
        x = head.sign() * head.float().abs() ** (1 / self.exponent)
        return x * side[0] if side else x


@pytest.mark.parametrize(("codec", "is_linear"), [(Power(), True), (Power(0.5), False), (Power(is_scaled=True), False)])
def test_messages_are_summed_only_if_decoding_is_linear(codec, is_linear):
    assert quorate.Exchange(codec).uses_all_reduce == is_linear


@dataclass(frozen=True)
class LatePower(Power):
    """Sends updates unchanged until a step, and always if they have not the given length."""

    first_step: int = 0
    length: int | None = None

    def _choose(self, x, at):
        is_active = at.step >= self.first_step and self.length in (None, len(x))
        return Power(self.exponent if is_active else 1.0)

    def encode(self, x, state, at):
        return self._choose(x, at).encode(x, state, at)

    def decode(self, head, side, like, at):
        return self._choose(like, at).decode(head, side, like, at)


@dataclass(frozen=True)
class ShapedPower(Plain):
    exponent: float = 1.0

    def encode(self, x, state, at):
        return x.sign() * x.view(3).abs() ** self.exponent, (), state

    def decode(self, head, side, like, at):
        return head.sign() * head.abs() ** (1 / self.exponent)


@dataclass(frozen=True)
class DeclaredPower(ShapedPower):
    def wire(self, before):
        return replace(before, summable=False)


def train_with(folder, name, tables=(), **settings):
    data = (torch.ones(12, 3), torch.full((12, 1), 3.0))
    task = quorate.Task(build_model, nn.MSELoss(), data, data)
    tables = {"program": {"name": "synchronous_sgd", "steps": 5, "batch": 2}} | dict(tables)
    codec = [{"name": f"{__name__}:{name}", **settings}]
    return quorate.simulate(task, workers=3, optimizer={"name": "sgd", "lr": 0.1}, codec=codec, out=folder, **tables)


def test_a_codec_that_is_linear_only_during_its_warm_up_is_gathered():
    assert not quorate.Exchange(LatePower(0.5, first_step=100)).uses_all_reduce


MASKED = {"program": {"name": "federated", "rounds": 1}, "privacy": {"secure_aggregation": "pairwise"}}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "tables", "settings"),
    [("ShapedPower", {}, {}), ("ShapedPower", MASKED, {}), ("LatePower", {}, {"length": 3})],
)
def test_a_codec_that_is_not_linear_for_the_real_length_is_refused(name, tables, settings, tmp_path, monkeypatch):
    with pytest.raises(QuorateError, match="does not say whether"):
        train_with(tmp_path, name, tables, exponent=0.5, **settings)
    monkeypatch.setattr("quorate.runs.preparation._try_codecs", lambda recipe: None)  # as in a run of 0.9
    with pytest.raises(QuorateError, match="would be summed before decoding"):
        train_with(tmp_path, name, tables, exponent=0.5, **settings)


@pytest.mark.integration
def test_a_codec_that_needs_the_real_length_trains_if_it_is_declared(tmp_path):
    run = train_with(tmp_path, "DeclaredPower", exponent=0.5)
    torch.testing.assert_close(run.parameters["weight"], torch.full((1, 3), 1 - 0.4**5))
