"""What a model computes besides its weights, as far as that is known without any data, and how two models differ.

A description leaves out what it is not sure of, and only what both descriptions have is compared.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel, ConfigDict
from torch import Tensor, nn

from quorate.core.terminal import escape_line
from quorate.core.torch_internals import AnyConvolution, get_padding_sizes, get_uncompiled_name
from quorate.training.architecture.dry_runs import OUTPUT, DryRunner, has_own_forward, has_parameters, is_layer
from quorate.training.architecture.placeholders import ACTIVATION, DROPOUT, POOLING, UNKNOWN, UNNAMED, Flow

PERSONAL = "to keep a layer personal, leave it out of `model`, and give it a second optimizer that you don't pass"
_SETTINGS = (
    "kernel_size stride padding dilation padding_mode output_padding groups eps num_groups num_heads norm_first"
    " nonlinearity max_norm dropout"
)
_MOST_SOURCES = 3  # the last ones; a residual stream has all earlier layers
_MOST_BYTES = 1 << 16  # of each kind of fact
_MOST_NAMED = 3
_LONGEST_TEXT = 300
_NONE = "none"
_KIND = "type"
_SOURCES = "sources"
_Facts = dict[str, dict[str, str]]


class Architecture(BaseModel):
    """Facts about a model, each by the name of a module.

    Args:
        settings: Those of PyTorch's layers with parameters.
        inputs: For each layer that `forward` calls, and for the output, where its input comes from, and through what.
        functions: What the modules without parameters do.
        is_trained: By the name of each parameter, whether the parties train it together.
        outside: The shapes of the trained parameters that are not the model's, in words; None if they are unknown.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    settings: _Facts = {}
    inputs: _Facts = {}
    functions: _Facts = {}
    is_trained: dict[str, bool] = {}
    outside: str | None = None


class Difference(NamedTuple):
    """How a party's model differs from the run's.

    Args:
        text: It follows the party's name and "has".
        is_fatal: Whether the same weights can't suit both models.
    """

    text: str
    is_fatal: bool
    remedy: str = "build the same model on all workers"


def describe_architecture(model: nn.Module, trained: Collection[Tensor], runs_own_code: bool) -> Architecture:
    """Describe a model, given the parameters that the parties train together; see `DryRunner`."""
    modules = {get_uncompiled_name(name): each for name, each in model.named_modules()}
    shared = set(map(id, trained))
    personal = _find_personal(modules, shared)
    runner = DryRunner(modules, personal, runs_own_code)
    modules = {name: each for name, each in modules.items() if name not in personal}
    inputs, called = _describe_inputs(runner, model)
    functions = {}
    for name, module in modules.items():
        if not has_parameters(module) and (called is None or name in called):
            functions[name] = _describe_function(runner, module)
    settings = {name or "model": _read_settings(each) for name, each in modules.items() if is_layer(each)}
    is_trained = {get_uncompiled_name(name): id(each) in shared for name, each in model.named_parameters()}
    return Architecture(
        settings=_limit(settings),
        inputs=_limit(inputs),
        functions=_limit(functions),
        is_trained=_limit(is_trained),
        outside=describe_outside(model, trained),
    )


def describe_outside(model: nn.Module, trained: Collection[Tensor]) -> str:
    """Return the shapes of the trained parameters that are not the model's; "" if there are none."""
    inside = set(map(id, model.parameters()))
    shapes = [str(list(each.shape)) for each in trained if id(each) not in inside]
    if len(shapes) > 1:
        return f"{len(shapes)} parameters of the shapes {_list_some(shapes)}"
    return f"a parameter of the shape {shapes[0]}" if shapes else ""


def _list_some(texts: Sequence[str]) -> str:
    text = ", ".join(texts[:_MOST_NAMED])
    return f"{text} and {len(texts) - _MOST_NAMED} more" if len(texts) > _MOST_NAMED else text


def name_some(names: Sequence[str]) -> str:
    """Return the first of some names, and the number of the others."""
    return _list_some([f"`{escape_line(each[:60])}`" for each in names])


def _limit[Value](facts: Mapping[str, Value]) -> dict[str, Value]:
    """Return the first facts, as many as a message has room for."""
    kept = {}
    size = 0
    for name, value in facts.items():
        size += len(json.dumps({name: value}))
        if size > _MOST_BYTES:
            break
        kept[name] = value
    return kept


def _find_personal(modules: Mapping[str, nn.Module], shared: Collection[int]) -> set[str]:
    """Return the names of the modules that each party trains by an optimizer of its own, with all their parts."""
    personal: set[str] = set()
    for name, module in modules.items():
        is_own = has_parameters(module) and all(
            each.requires_grad and id(each) not in shared for each in module.parameters()
        )
        if is_own or (name and name.rpartition(".")[0] in personal):
            personal.add(name)
    return personal


def _read_settings(module: nn.Module) -> dict[str, str]:
    """Return the settings of one of PyTorch's modules, in a form that equal layers have in common."""
    kind = next(each for each in type(module).__mro__ if each.__module__.startswith("torch.nn.modules."))
    settings = {_KIND: re.sub(r"^(Lazy|Sync|NonDynamicallyQuantizable|_)|\dd$", "", kind.__name__)}
    for name in _SETTINGS.split():
        value = vars(module).get(name)
        if name == "padding" and isinstance(value, str):
            value = get_padding_sizes(module) if isinstance(module, AnyConvolution) else []
        if (text := _format(value)) is not None:
            settings[name] = text
    activation = vars(module).get("activation")  # of a transformer's layer
    if activation in (nn.functional.relu, nn.functional.gelu):
        settings[ACTIVATION] = activation.__name__
    return settings


def _format(value: Any) -> str | None:
    if isinstance(value, tuple | list) and value:
        return _format(value[0]) if len(set(value)) == 1 else str(tuple(value))
    if isinstance(value, bool | str):
        return str(value)
    return f"{value:.6g}" if isinstance(value, int | float) else None


def _name_functions(flow: Flow, kind: str) -> list[str]:
    return sorted(name for its_kind, name in flow.functions if its_kind == kind)


def _describe_function(runner: DryRunner, module: nn.Module) -> dict[str, str]:
    """Return what a module without parameters does."""
    facts = {} if has_own_forward(module) else _read_settings(module)
    facts.pop(_KIND, None)
    run = runner.run(module, Flow(frozenset([OUTPUT])), is_training=True)
    flow = UNKNOWN if run is None else run.inputs[OUTPUT]
    for kind in (ACTIVATION, DROPOUT, POOLING) if flow.is_known else ():
        names = _name_functions(flow, kind)
        if len(names) == 1 and UNNAMED not in names:
            facts[kind] = names[0]
    return facts


def _describe_inputs(runner: DryRunner, model: nn.Module) -> tuple[dict[str, dict[str, str]], set[str] | None]:
    """Return the facts of `Architecture.inputs`, and the names of the modules that are used, if these are known."""
    order = {name: number for number, name in enumerate(runner.names.values())}
    facts: dict[str, dict[str, str]] = {}
    called = None
    parts = [model]
    while parts:
        part = parts.pop()
        given = Flow(frozenset([OUTPUT])) if part is model else UNKNOWN
        run = runner.run(part, given, is_training=False)
        if run is None:  # its parts may still be known
            parts += [each for each in part.children() if has_parameters(each) and not is_layer(each)]
            continue
        training = runner.run(part, given, is_training=True)
        if part is model:
            called = run.called
        for name, flow in run.inputs.items():
            if name != OUTPUT or part is model:
                in_training = UNKNOWN if training is None else training.inputs.get(name, UNKNOWN)
                # A layer that several parts call has inputs that none of them knows.
                facts[name] = {} if name in facts else _describe_flow(name, flow, in_training, order)
    return facts, called


def _describe_flow(name: str, flow: Flow, in_training: Flow, order: Mapping[str, int]) -> dict[str, str]:
    facts = {}
    if in_training.is_known:
        facts[DROPOUT] = " and ".join(each for each in _name_functions(in_training, DROPOUT) if each != "0") or _NONE
    if not flow.is_known:
        return facts
    sources = sorted(flow.sources - {OUTPUT}, key=lambda each: (order.get(each, -1), each))
    facts[_SOURCES] = ", ".join(f"`{each}`" for each in sources[-_MOST_SOURCES:]) or "the model's input"
    if sources and OUTPUT in flow.sources:
        facts[_SOURCES] += ", the model's input"
    activations = _name_functions(flow, ACTIVATION)
    # Each party may prepare its inputs, and scale its outputs, as its data need.
    if OUTPUT not in flow.sources and not (name == OUTPUT and UNNAMED in activations):
        facts[ACTIVATION] = " and ".join(activations) or _NONE
        facts[POOLING] = " and ".join(_name_functions(flow, POOLING)) or _NONE
    return facts


def compare_architectures(run: Architecture, own: Architecture) -> Difference | None:
    """Return the first difference that is fatal, or else the first one; None if none is known."""
    differences = [*_compare_trained(run, own), *_compare_settings(run, own), *_compare_inputs(run, own)]
    for name, key, ours, theirs in _list_unequal(run.functions, own.functions):
        differences.append(Difference(f"the {key} {theirs} in `{name}`, where the run has {ours}", False))
    if not differences:
        return None
    first = max(differences, key=lambda each: each.is_fatal)
    return first._replace(text=escape_line(first.text)[:_LONGEST_TEXT])


def _list_unequal(run: _Facts, own: _Facts) -> Iterator[tuple[str, str, str, str]]:
    """Yield the module and the key of each fact that differs, with the run's text and the party's."""
    for name, facts in run.items():
        for key, ours in facts.items():
            theirs = own.get(name, {}).get(key, ours)
            if theirs != ours:
                yield name, key, ours, theirs


def _compare_trained(run: Architecture, own: Architecture) -> Iterator[Difference]:
    names = [name for name, each in run.is_trained.items() if own.is_trained.get(name, each) != each]
    frozen = [each for each in names if run.is_trained[each]]
    if names:
        text = f"it trains {name_some(names)}, which the run does not"
        if frozen:
            text = f"it does not train {name_some(frozen)}, which the run trains"
        remedy = "call `requires_grad_(False)` for the same layers on all workers, and give the optimizer all others"
        yield Difference(f"other frozen layers: {text}", True, remedy)
    if run.outside is not None and own.outside is not None and run.outside != own.outside:
        text = f"{own.outside or 'nothing'} in its optimizer besides `model`, where the run has {run.outside or _NONE}"
        yield Difference(text, True, PERSONAL)


def _compare_settings(run: Architecture, own: Architecture) -> Iterator[Difference]:
    for name, key, ours, theirs in _list_unequal(run.settings, own.settings):
        yield Difference(f"the {key} {theirs} in `{name}`, where the run has {ours}", key != DROPOUT)


def _compare_inputs(run: Architecture, own: Architecture) -> Iterator[Difference]:
    # Each party may use a layer of its own among several, such as the adapter of its site.
    only_run = run.inputs.keys() - own.inputs.keys()
    only_own = own.inputs.keys() - run.inputs.keys()
    if only_run and only_own:
        return
    for name, key, ours, theirs in _list_unequal(run.inputs, own.inputs):
        place = "the output" if name == OUTPUT else f"`{name}`"
        text = f"the {key} {theirs} before {place}, where the run has {ours}"
        if key == _SOURCES:
            text = f"{theirs} before {place}, where the run has {ours}"
        elif theirs == _NONE:
            text = f"no {key} before {place}, where the run has {ours}"
        # The loss may make up for the last function, and pooling for the size of a party's inputs.
        is_fatal = key in (ACTIVATION, _SOURCES) and name != OUTPUT and not (only_run or only_own)
        yield Difference(text, is_fatal)
