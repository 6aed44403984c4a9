"""What a script is told of its own counters, sums and averages. Each printed replacement is followed literally."""

from __future__ import annotations

import re
from textwrap import dedent

import pytest
import torch
from torch.overrides import TorchFunctionMode

import quorate
from tests.loops.work.stand_ins import Worker, run_script

METER = """
class Meter:
    def __init__(self):
        self.sum = self.count = 0
    def update(self, value, size):
        self.sum += value * size
        self.count += size
    @property
    def mean(self):
        return self.sum / self.count
"""
RIGHT = {
    "ratio": """
        total = count = 0
        for row in split(rows):
            step()
            total += row
            count += 1
        result = total / max(1, count) if count > 0 else 0
    """,
    "meter": """
        meter = Meter()
        for row in split(rows):
            step()
            meter.update(row, 8)
        result = meter.mean
    """,
    "list": """
        losses = []
        for row in split(rows):
            step()
            losses.append(row)
        result = sum(losses) / len(losses)
    """,
    "the last entry of a list": """
        losses = []
        for row in split(rows):
            step()
            losses.append(row)
        result = losses[-1] / 8
    """,
    "own index": """
        total = 0
        for index, row in enumerate(split(rows)):
            step()
            total += row
        result = total / (index + 1)
    """,
    "accumulation": """
        micro = 0
        for row in split(rows):
            micro += 1
            if micro % 2 == 0:
                step()
        result = 1
    """,
    "a loss of several terms": """
        for number in split(range(60)):
            loss = number
            loss += 0.5
            step()
        result = loss
    """,
    "a loss of several terms in a branch": """
        for number in split(range(60)):
            if number >= 0:
                loss = number
                loss += 0.5
            else:
                loss = 0
            step()
        result = loss
    """,
    "a count of hits that begins with zeros": """
        hits = seen = 0
        for index, row in split(enumerate(rows)):
            step()
            hits += 0 * row
            seen += 8 + index % 2
        result = hits / seen
    """,
    "code that does not run": """
        total = 0
        for row in split(rows):
            step()
            if tracks:
                total += row
        result = total / len(rows)
    """,
    "smoothed loss and returned pair": """
        def train():
            smooth = total = count = 0
            for row in split(rows):
                step()
                smooth = 0.9 * smooth + 0.1 * row
                total += row
                count += 1
                print(smooth)
            return total, count
        result = (lambda total, count: total / count)(*train())
    """,
    "a name that validation uses again": """
        hits = count = 0
        for row in split(rows):
            step()
            hits += row
            count += 1
        result = hits / count
        hits = 0
        for row in rows:
            hits += row
        result += hits / len(rows)
        def test():
            hits = 3
            return hits / 4
    """,
}
WRONG = {
    "size": """
        hits, size = 0, 60
        for row in split(rows):
            step()
            hits += row - 0.25
        result = hits / size
    """,
    "tensor in a function": """
        def train():
            total = torch.zeros(())
            for row in split(rows):
                step()
                total = total + row
            total /= len(rows)
            return total.item()
        result = train()
    """,
    "one of three": """
        loss = hits = seen = 0
        for index, row in split(enumerate(rows)):
            step()
            loss += row
            hits += 3 * row
            seen += 8
        result = (loss / (index + 1), hits / seen)
    """,
    "counter with a condition, and its partner": """
        done = total = 0
        result = []
        for _ in range(2):
            for row in split(rows):
                step()
                total += row
                done += 1
                if done % 7 == 0:
                    result.append(done + total / done)
    """,
    "counter that is read before it counts": """
        done = 0
        result = []
        for _ in range(2):
            for row in split(rows):
                step()
                if done % 9 == 0:
                    result.append(done)
                done += 1
    """,
    "counter of steps with accumulation": """
        done = 0
        result = []
        for index, row in split(enumerate(rows * 2)):
            if index % 2:
                step()
                done += 1
                if done % 8 == 0:
                    result.append(done)
    """,
    "attribute that a method raises": """
        class Trainer:
            def train_step(self):
                step()
                self.tokens += 512
            def run(self):
                self.tokens = 0
                for row in split(rows):
                    self.train_step()
                return self.tokens
        result = Trainer().run()
    """,
    "global and entry": """
        seen = 0
        stats = {"loss": 0.0}
        def train_step(row):
            global seen
            seen += 2
            step()
        for row in split(rows):
            train_step(row)
            stats["loss"] -= row
        result = (seen, stats["loss"] / 60)
    """,
    "moving average": """
        class Average:
            def __init__(self):
                self.copies = {name: 0.9 * each.data for name, each in model.named_parameters()}
            def update(self):
                for name, each in model.named_parameters():
                    self.copies[name].data.lerp_(each.data, 0.02)
        average = Average()
        for row in split(rows):
            step()
            average.update()
        result = (average.copies["weight"] / model.weight).item()
    """,
}


def run(text, gain):
    """Return a script's result and warnings. All rows are equal, so that a right mean is exact."""
    worker = Worker(gain)
    names = {"rows": [1.25] * 60, "step": worker.step, "tracks": False, "model": worker.model, "torch": torch}
    names |= {"quorate": quorate, "split": iter if gain is None else quorate.split_work, "print": bool}
    worker.gain = gain or 1
    with worker.open():
        result = run_script(METER + dedent(text), names)["result"]
    assert gain is None or worker.clock.made < 0.7 * worker.clock.time
    return result, worker.link.warnings


def test_a_party_is_told_to_divide_by_the_length_of_the_whole_epoch(monkeypatch):
    monkeypatch.setattr("quorate.loops.work.work.Work.has_own_data", True)
    text = """
        total = 0
        for row in split(rows):
            step()
            total += row
        result = total / len(rows)
    """
    (warning,) = run(text, 3)[1]
    assert "also divide by `len(quorate.split_work(loader))`" in warning


class Overwritten(TorchFunctionMode):
    """Refuses the memory of tensors as `torch._inductor.cudagraph_trees` does, whose functions need a CUDA build."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        reads_memory = func.__name__ not in ("__get__", "__len__", "numel", "dim", "is_floating_point")
        if reads_memory and args and hasattr(args[0], "is_overwritten"):
            raise RuntimeError("accessing tensor output of CUDAGraphs that has been overwritten by a subsequent run")
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("shape", ["()", "model.weight.shape", "(4096, 2)"])
def test_outputs_that_a_cuda_graph_has_overwritten_are_not_read(shape):
    text = f"""
        def replay(old):
            old.is_overwritten = True
            return torch.ones({shape})
        first = torch.ones({shape})
        output = replay(first)
        for row in split(range(60)):
            kept = dict(previous=output, outputs=[output])
            output = replay(output)
            step()
        result = 0
    """
    with Overwritten():
        assert run(text, 3) == (0, [])


def follow(text, warning):
    """Return a script with the replacement that a warning gives."""
    *_, (old, number) = re.findall(r"(?:^|in place of )`([^`]+)` at script.py:(\d+)", warning)
    (new,) = re.findall(r"write `(.+)`$", warning)
    lines = (METER + dedent(text)).strip().splitlines()
    line = lines[int(number) - 1]
    assert line.strip().replace('"', "'") == old
    return text.replace(line.strip(), new)


@pytest.mark.parametrize("name", RIGHT)
def test_a_loop_whose_results_are_right_gets_no_warning(name):
    assert run(RIGHT[name], gain=3) == (pytest.approx(run(RIGHT[name], None)[0]), [])


@pytest.mark.parametrize("gain", [2.5, 4])
@pytest.mark.parametrize("name", WRONG)
def test_the_replacements_of_the_warnings_give_one_machines_result(name, gain):
    text = WRONG[name]
    expected = pytest.approx(run(text, None)[0])
    result, warnings = run(text, gain)
    assert result != expected
    for warning in warnings:
        text = follow(text, warning)
    assert run(text, gain) == (expected, [])


def test_a_sum_whose_first_terms_are_zero_is_named():
    text = """
        hits = 0
        for index, row in split(enumerate(rows)):
            step()
            hits += index > 30
        result = hits / len(rows)
    """
    (warning,) = run(text, 3)[1]
    assert warning.endswith("write `hits += (index > 30) * quorate.iteration_weight()`")


def test_only_the_sum_with_a_foreign_divisor_is_named():
    (warning,) = run(WRONG["one of three"], 3)[1]
    assert warning.startswith("`loss += row` at script.py:14 runs in fewer iterations")
    assert "so `loss / (index + 1)` at script.py:17 differs" in warning


def test_an_index_of_an_outer_enumerate_and_a_list_have_their_own_remedies():
    text = """
        losses = []
        for index, row in enumerate(split(rows)):
            step()
            losses.append(row)
            if index % 10 == 0:
                print(row)
        result = sum(losses) / len(rows)
    """
    remedies = sorted(each.rpartition("; ")[2] for each in run(text, 3)[1])
    assert remedies == [
        "divide by `len(losses)`",
        "move `enumerate` inside, as in `quorate.split_work(enumerate(loader))`",
    ]


@pytest.mark.parametrize(
    ("header", "named"),
    [
        ("_ in split([0] * 40)", ["`done`"]),
        ("i in split(range(40))", ["`done`"]),
        ("i, _ in split(enumerate([0] * 40))", ["`done`"]),
        ("i, _ in enumerate(split([0] * 40))", ["`done`", "`i`"]),
    ],
)
def test_a_counter_is_named_without_its_source_too_but_not_the_count_of_the_pass(header, named):
    worker = Worker()
    with worker.open():
        names = {"worker": worker, "split": quorate.split_work, "done": 0}
        run_script(f"for {header}:\n    worker.step()\n    done += 1", names, source="")
    assert sorted(each.split()[0] for each in worker.link.warnings) == named


@pytest.mark.parametrize(("argument", "is_right"), [("0", True), ("index", False)])
def test_a_schedulers_counter_is_named_only_if_its_calls_are_not_repeated(argument, is_right):
    text = f"""
        class Decay:
            def __init__(self, optimizer):
                self.optimizer = optimizer
                self.calls = 0
            def step(self, _):
                self.calls += 1
                self.optimizer.param_groups[0]["lr"] = 1 / self.calls
        decay = Decay(worker.optimizer)
        for index in split(range(60)):
            worker.step()
            decay.step({argument})
    """
    worker = Worker()
    with worker.open():
        decay = run_script(text, {"worker": worker, "split": quorate.split_work})["decay"]
    assert (decay.calls == 60) == is_right
    assert [each.partition(" at ")[0] for each in worker.link.warnings] == ([] if is_right else ["`self.calls += 1`"])


def test_copies_of_the_weights_under_a_condition_are_no_moving_average():
    text = """
        target = torch.nn.Linear(1, 1)
        for number in split(range(200)):
            step()
            model.weight.data *= 1.01
            if number % 6 == 0:
                target.load_state_dict(model.state_dict())
        result = 0
    """
    assert run(text, 3)[1] == []


AVERAGE = """
class Saver:
    def __init__(self, average):
        self.average = average
    def save(self):
        pass
class Average:
    def __init__(self):
        self.copy = 0.9 * model.weight.data
    def update(self):
        self.copy.lerp_(model.weight.data, 0.02)
    def log(self):
        pass
ema = Average()
checkpoint_saver = Saver(ema)
result = 0
for number in split(range(60)):
    def describe():
        return ema
    step()
"""


@pytest.mark.parametrize(
    ("lines", "advice"),
    [
        (["if tracks: checkpoint_saver.save()", "if ema: ema.update()"], "in place of `ema.update()`"),
        (["if tracks: print(ema.copy)", "ema.update()"], "in place of `ema.update()`"),
        (["ema.log()", "ema.update()"], "in place of `ema.update()`"),
    ],
)
def test_no_other_use_of_a_moving_average_is_taken_for_its_update(lines, advice):
    (warning,) = run(AVERAGE + "".join(f"    {each}\n" for each in lines), 3)[1]
    assert warning.startswith("`ema.copy` follows the weights")
    assert advice in warning


@pytest.mark.parametrize(("trainer", "named"), [("trainer", "trainer.average"), ("job.trainer", "job.trainer.average")])
def test_a_trainers_step_is_not_taken_for_the_update_of_its_moving_average(trainer, named):
    text = f"""
        class Trainer:
            def __init__(self):
                self.optimizer = torch.optim.SGD(model.parameters())
                self.average = 0.9 * model.weight.data
            def train_step(self):
                step()
                self.average.lerp_(model.weight.data, 0.02)
        job = Meter()
        {trainer} = Trainer()
        for _ in split(range(60)):
            {trainer}.train_step()
        result = 0
    """
    (warning,) = run(text, 3)[1]
    assert warning.startswith(f"`{named}` follows the weights")
    assert "train_step" not in warning
