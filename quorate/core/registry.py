"""Find recipe components by name and fill in their settings; a component's file name is its name.

`exchange/codecs/top_k.py` holds `TopK`, which recipes call `top_k`; `exchange/aggregators/mean.py` holds the function
`mean`. A name with a colon is a user's own component: `my_package.my_module:my_part` or `folder/file.py:my_part`.
Subfolders, such as `common/`, hold no components.
"""

from __future__ import annotations

import ast
import functools
import importlib
import importlib.util
import inspect
import json
import pkgutil
import re
import sys
from collections.abc import Mapping
from dataclasses import is_dataclass
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from math import isfinite
from pathlib import Path
from types import ModuleType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, PydanticSchemaGenerationError, TypeAdapter, ValidationError

from quorate.core.errors import DataError, QuorateError, RecipeError, nearest_file, suggest_unquoted, suggestion
from quorate.core.extras import package_install_command
from quorate.core.user_modules import track_inputs

KINDS = {
    "task": "tasks",
    "partition": "partitions",
    "program": "programs",
    "period": "periods",
    "topology": "topologies",
    "schedule": "schedules",
    "codec": "codecs",
    "aggregator": "aggregators",
    "pre_aggregator": "pre_aggregators",
    "attack": "attacks",
    "code": "codes",
    "optimizer": "optimizers",
    "outer_optimizer": "outer_optimizers",
    "learning_rate": "learning_rates",
    "collective": "collectives",
    "sparse_collective": "sparse_collectives",
    "algorithm": "algorithms",
    "selection": "selections",
    "availability": "availability",
    "downlink": "codecs",
    "activation_codec": "codecs",
    "site_period": "periods",
    "site_codec": "codecs",
    "cut": "cuts",
    "secure_aggregation": "secure_aggregation",
}
_PACKAGES = {
    "partitions": "tasks.partitions",
    "periods": "training.sync_periods",
    "topologies": "exchange.topologies",
    "schedules": "programs.schedules",
    "cuts": "programs.cuts",
    "codecs": "exchange.codecs",
    "aggregators": "exchange.aggregators",
    "pre_aggregators": "exchange.pre_aggregators",
    "codes": "exchange.redundancy_codes",
    "optimizers": "training.optimizers",
    "outer_optimizers": "training.outer_optimizers",
    "learning_rates": "training.lr_schedules",
    "collectives": "exchange.collectives",
    "sparse_collectives": "exchange.sparse_collectives",
    "algorithms": "federated.algorithms",
    "selections": "federated.client_selection",
    "availability": "federated.availability",
    "secure_aggregation": "privacy.secure_aggregation",
}
"""The package of each kind of component, where it differs from the one that `KINDS` names."""

ADDED = "added"
"""Marks a setting that earlier versions lack, as in `Annotated[bool, ADDED]`.

A recipe omits such a setting while it has its default, so that the recipe's fingerprint and the proofs of its runs stay
valid.
"""
GIVEN = ("data", "recipe_folder")
"""Arguments of tasks that are not settings: the folder of data sets, and the recipe's own."""

_IN_PLACE_OF = {"epochs": "steps"}
"""Common keys that a component accepts only if it has a certain setting, mapped to that setting."""

_OWN = "quorate_own_"
"""The prefix of module names for users' own files."""

_NO_PARTS = {("task", "records")}
"""Modules in a component package that are not components."""

UNNAMED = {"chain": "one [[codec]] table for each codec, in their order"}
"""Components that recipes can't name, each with the text to write instead."""


def package(kind: str) -> str:
    """Return the name of the package that holds the components of a kind."""
    return f"quorate.{_PACKAGES.get(KINDS[kind], KINDS[kind])}"


def exists(kind: str, name: str) -> bool:
    """Return whether a built-in component of that kind and name exists, without importing it."""
    return name.isidentifier() and name != "__init__" and _read_source(kind, name) is not None


def names(kind: str) -> dict[str, str]:
    """Return the summary of each built-in component of a kind, by name, without importing them."""
    return dict(_read_summaries(kind))


@functools.cache
def _read_summaries(kind: str) -> dict[str, str]:
    """Read the first docstring paragraph of each component module of a kind; the result is cached."""
    folder = importlib.import_module(package(kind))
    found = {}
    for module in pkgutil.iter_modules(folder.__path__):
        if not module.ispkg and (kind, module.name) not in _NO_PARTS:
            source = _read_source(kind, module.name) or ""
            docstring = ast.get_docstring(ast.parse(source)) or ""
            first_paragraph = docstring.strip().split("\n\n")[0]
            found[module.name] = " ".join(first_paragraph.split())
    return found


@functools.cache
def _read_source(kind: str, name: str) -> str | None:
    """Return the source code of a component's module; None if there is no such module."""
    if (kind, name) in _NO_PARTS:
        return None
    path = f"{package(kind)}.{name}"
    spec = importlib.util.find_spec(path)
    if spec is None or spec.submodule_search_locations is not None or not isinstance(spec.loader, InspectLoader):
        return None
    return spec.loader.get_source(path)


def in_recipes(kind: str) -> dict[str, str]:
    """Return the summaries of the components of a kind that recipes can name; see `names`."""
    return {name: text for name, text in names(kind).items() if name not in UNNAMED}


def find(kind: str, name: Any, folder: Path | None = None) -> Any:
    """Import a component by name, and return its function or class.

    Args:
        folder: folder in which to look for a user's `folder/file.py:part`, besides the working directory.

    Raises:
        RecipeError: if there is no component of that name.
    """
    if not isinstance(name, str) or not name:
        raise RecipeError(f"[{kind}] needs `name`, a string, got {name!r}", suggestion("", in_recipes(kind)))
    if ":" in name:
        return _load_user_component(kind, name, folder)
    if not exists(kind, name):
        hint = _suggest_other_table(kind, name) or suggestion(name, in_recipes(kind))
        raise RecipeError(f"unknown {kind} `{name}`", hint)
    try:
        return load_component(package(kind), name)
    except ModuleNotFoundError as error:
        missing = str(error.name).partition(".")[0]
        if missing == "quorate":
            raise
        raise RecipeError(
            f"`{name}` needs the package `{missing}`, which is not installed", package_install_command(missing)
        ) from error


@functools.cache
def files(package: str) -> list[str]:
    """Return the names of a package's modules, but not of its subpackages, without importing them."""
    folder = importlib.import_module(package)
    return [each.name for each in pkgutil.iter_modules(folder.__path__) if not each.ispkg]


def load_component(package: str, name: str) -> Any:
    """Import the module `package.name`, and return its class with that name in title case, or else its function."""
    module = importlib.import_module(f"{package}.{name}")
    class_name = "".join(word.title() for word in name.split("_"))
    component_class = getattr(module, class_name, None)
    is_imported = getattr(component_class, "__module__", None) != module.__name__
    if component_class is None or (is_imported and hasattr(module, name)):
        return getattr(module, name)
    return component_class


def _suggest_other_table(kind: str, name: str) -> str | None:
    """Return a hint naming the right recipe table if the name is a component of another kind; otherwise None."""
    found = [other for other in KINDS if other not in (kind, "downlink") and exists(other, name)]
    if not found:
        return None
    table = found[0]
    hint = f'`{name}` is {_with_article(table)}: name = "{name}" in [{table}]'
    if table == "algorithm" and kind == "program":
        hint += ', and name = "federated" in [program]'
    return hint


def _with_article(kind: str) -> str:
    """Return a kind's name in words, preceded by "a" or "an"."""
    article = "an" if kind[0] in "aeiou" else "a"
    return f"{article} {kind.replace('_', ' ')}"


def attribute(kind: str, name: str, folder: Path | None) -> Any:
    """Load the object that a user names as `my_package.my_module:name` or `folder/file.py:name`.

    Args:
        kind: the kind of component, for error messages.

    Raises:
        RecipeError: if the module does not exist, or has no such attribute.
    """
    location, _, member = name.rpartition(":")
    if location.endswith(".py"):
        module = _import_user_file(kind, name, Path(location), folder)
    else:
        module = _import_user_module(kind, name, location)
    if not hasattr(module, member):
        public = [each for each in vars(module) if not each.startswith("_")]
        raise RecipeError(f"{kind} `{name}`: `{location}` holds no `{member}`", suggestion(member, public))
    return getattr(module, member)


def _load_user_component(kind: str, name: str, folder: Path | None) -> Any:
    """Load a user's component, and check that it is callable and that its annotations can be evaluated."""
    part = attribute(kind, name, folder)
    if not callable(part):
        hint = "name a function that returns it"
        if kind == "optimizer":
            hint += ", as `def make_optimizer(model)` does"
        raise RecipeError(f"{kind} `{name}` must be a function or class, but is a `{type(part).__name__}`", hint)
    try:
        inspect.signature(part)
        _get_hints(_annotation_owner(part))
    except Exception as error:
        raise RecipeError(
            f"{kind} `{name}` can't be used: {short(error)}", "name a function whose annotations can be read"
        ) from error
    if kind == "task" and inspect.isfunction(part):
        return _with_settings(part)
    return part


@functools.cache
def _with_settings(part: Any) -> Any:
    """Wrap a task function so that all its arguments are keyword-only, and thus count as settings."""
    signature = inspect.signature(part)
    named = inspect.Parameter.POSITIONAL_OR_KEYWORD
    if not any(each.kind is named for each in signature.parameters.values()):
        return part

    @functools.wraps(part)
    def call_with_keywords(**settings: Any) -> Any:
        return part(**settings)

    parameters = []
    for parameter in signature.parameters.values():
        if parameter.kind is named:
            parameter = parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)
        parameters.append(parameter)
    order = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.VAR_KEYWORD
    parameters.sort(key=lambda each: order.index(each.kind))
    call_with_keywords.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return call_with_keywords


def _find_user_file(kind: str, name: str, path: Path, folder: Path | None) -> Path:
    """Return the absolute path of a user's Python file, looking in `folder` and then in the working directory."""
    places = [Path.cwd() / path]
    if folder is not None and folder / path not in places:
        places.insert(0, folder / path)
    for place in places:
        if place.is_file():
            return place.resolve()
    present = {file.name for place in places if place.parent.is_dir() for file in place.parent.glob("*.py")}
    tried = " or ".join(map(str, places))
    raise RecipeError(f"{kind} `{name}`: there is no file {tried}", nearest_file(path, present))


def _import_user_file(kind: str, name: str, path: Path, folder: Path | None) -> ModuleType:
    """Import a user's Python file, unless this process has done so already."""
    found = _find_user_file(kind, name, path, folder)
    key = f"{_OWN}{found.stem}_{abs(hash(str(found)))}"
    if key not in sys.modules:
        if str(found.parent) not in sys.path:
            sys.path.insert(0, str(found.parent))  # as for `python FILE`, which may import others beside it
        spec = importlib.util.spec_from_file_location(key, found, loader=_OwnFile(key, str(found)))
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        try:
            with track_inputs():
                sys.modules[key] = module
                spec.loader.exec_module(module)
        except SystemExit as error:
            del sys.modules[key]
            raise _exit_error(f"{kind} `{name}`: {found}", error) from error
        except Exception as error:
            del sys.modules[key]
            raise failure(f"{kind} `{name}`: {found} can't be run", error) from error
    return sys.modules[key]


class _OwnFile(SourceFileLoader):
    """A loader that imports a user's file with seeded random generators, so that all processes get the same data."""

    def exec_module(self, module: ModuleType) -> None:
        """Execute a user's module with the global random generators seeded for its import."""
        from quorate.core.global_generators import seed_for_import  # imports torch, which listing components avoids

        with seed_for_import(module.__name__):
            super().exec_module(module)


class OwnFiles:
    """A picklable record of the user's imported files; unpickling it lets another process import them on demand."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the paths of the user's imported files, so that unpickling installs an import finder for them."""
        paths = {name: module.__file__ for name, module in sys.modules.items() if name.startswith(_OWN)}
        return _install_file_finder, (paths,)


def _install_file_finder(files: Mapping[str, str]) -> OwnFiles:
    """Install an import hook that loads the user's files, given as paths by module name."""

    class Finder(MetaPathFinder):
        def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
            """Return the import spec of one of the user's recorded files, or None for any other module."""
            if fullname not in files:
                return None
            path = files[fullname]
            return importlib.util.spec_from_file_location(fullname, path, loader=_OwnFile(fullname, path))

    sys.meta_path.append(Finder())
    return OwnFiles()


def _import_user_module(kind: str, name: str, where: str) -> ModuleType:
    """Import a user's module by name, converting any failure into an error that names the component."""
    try:
        if where in sys.modules:
            return importlib.import_module(where)
        with track_inputs():
            return importlib.import_module(where)
    except ImportError as error:
        hint = _suggest_upgrade(error) or "name a module that can be imported from here, or a file: `file.py:part`"
        raise RecipeError(f"{kind} `{name}`: {error}", hint) from error
    except SystemExit as error:
        raise _exit_error(f"{kind} `{name}`: `{where}`", error) from error
    except Exception as error:
        raise failure(f"{kind} `{name}`: `{where}` can't be imported", error) from error


def failure(what: str, error: BaseException) -> QuorateError:
    """Convert an exception from user code into a `RecipeError`, or into a `DataError` if it is an `OSError`."""
    problem = f"{what}: {short(error)}"
    if isinstance(error, OSError):
        return DataError(problem)
    return RecipeError(problem, _suggest_upgrade(error))


def _suggest_upgrade(error: BaseException) -> str | None:
    """Return the hint for code that imports a module or name that Quorate lacks; None for any other error."""
    if not isinstance(error, ImportError) or str(error.name).partition(".")[0] != "quorate":
        return None
    return 'if the code is for an earlier release, update its imports: see "From 0.9 to 0.10" in docs/upgrading.md'


def _exit_error(what: str, error: SystemExit) -> RecipeError:
    """Build the error for a module that exits during import, as `argparse` does when it rejects the arguments."""
    reason = str(error.code)
    if isinstance(error.code, int | None):
        reason = f"exit status {error.code or 0}"
    return RecipeError(
        f"{what} exits while it is imported: {reason}",
        'move script-only code, such as `parse_args()`, below `if __name__ == "__main__":`',
    )


def short(error: BaseException) -> str:
    """Format an exception as one line: its type and the first line of its message."""
    return ": ".join([type(error).__name__, *str(error).splitlines()[:1]])


def _annotation_owner(part: Any) -> Any:
    """Return the object whose annotations describe a component's settings: the component, or its `__init__`."""
    # The annotations of a dataclass may be those of a base class, and only readable in the module of that.
    if not inspect.isclass(part) or issubclass(part, BaseModel) or is_dataclass(part):
        return part
    return part.__init__


def component_name(instance: Any) -> str:
    """Return the name by which recipes refer to a built-in component, given an instance of it."""
    return str(type(instance).__module__).rpartition(".")[2]


def settings(part: Any) -> dict[str, inspect.Parameter]:
    """Return a component's settings: a dataclass's fields, or a function's keyword-only arguments."""
    parameters = inspect.signature(part).parameters
    if is_dataclass(part):
        return dict(parameters)
    return {name: each for name, each in parameters.items() if each.kind is inspect.Parameter.KEYWORD_ONLY}


def added_settings(part: Any) -> set[str]:
    """Return the names of a component's settings that are marked with `ADDED`, i.e. that earlier versions lack."""
    hints = _get_hints(_annotation_owner(part), include_extras=True)
    return {name for name, hint in hints.items() if get_origin(hint) is Annotated and ADDED in get_args(hint)}


class Setting(NamedTuple):
    """A component's setting for display: name, type, default and description, all as text."""

    name: str
    type: str
    default: str
    text: str


def describe_settings(part: Any) -> list[Setting]:
    """Return a component's settings with their types, defaults and descriptions from its docstring."""
    hints = _get_hints(_annotation_owner(part), include_extras=True)
    descriptions = docstring_entries("Args", inspect.getdoc(part))
    if inspect.isfunction(part):
        for shared in _get_hints(inspect.unwrap(part)).values():
            if is_dataclass(shared):  # settings that several components have
                descriptions = docstring_entries("Args", inspect.getdoc(shared)) | descriptions
    supplied = {*getattr(part, "given", ()), *GIVEN}
    if inspect.isclass(part) and not is_dataclass(part):  # an optimizer
        accepted = dict(inspect.signature(part).parameters)
        supplied.add("params")
    else:
        accepted = settings(part)
    described = []
    for name, parameter in accepted.items():
        if name not in supplied:
            type_name = _type_name(hints.get(name, Any))
            default = _format_default(parameter.default)
            described.append(Setting(name, type_name, default, descriptions.get(name, "")))
    return described


def common_keys(kind: str, part: Any) -> dict[str, str]:
    """Return the keys that a component's table accepts besides its own settings, with their descriptions.

    These keys are common to all components of the kind; the `Keys:` section of the package's docstring describes them.
    """
    accepted = settings(part)
    keys = docstring_entries("Keys", importlib.import_module(package(kind)).__doc__)
    for key, replaced in _IN_PLACE_OF.items():
        if replaced not in accepted:
            keys.pop(key, None)
    return {name: text for name, text in keys.items() if name not in accepted}


def docstring_entries(title: str, docstring: str | None) -> dict[str, str]:
    """Return the entries of a section of a docstring, such as `Args:`."""
    _, _, section = (docstring or "").partition(f"{title}:\n")
    found = dict[str, str]()
    last = ""
    for line in section.split("\n\n")[0].splitlines():
        entry = re.match(r"    (\w+(?:, \w+)*): (.*)", line)
        if entry:
            for last in entry[1].split(", "):
                found[last] = entry[2]
        elif last:
            found[last] += f" {line.strip()}"
    return found


def _type_name(hint: Any) -> str:
    """Format a type annotation for users, without module prefixes or `None`."""
    if get_origin(hint) is Annotated:
        return _type_name(get_args(hint)[0])
    if get_origin(hint) is Literal:
        return " | ".join(json.dumps(value) for value in get_args(hint))
    if get_origin(hint) in (Union, UnionType):
        return " | ".join(_type_name(each) for each in get_args(hint) if each is not type(None))
    name = str(hint)
    if get_origin(hint) is None:
        name = getattr(hint, "__name__", name)
    return re.sub(r"[\w.]+\.(\w+)", r"\1", name)


def _format_default(value: Any) -> str:
    """Format a default value as it is written in a recipe; "" for None, or if there is no default."""
    if value is None or value is inspect.Parameter.empty:
        return ""
    if _fits_in_recipe(value):
        return json.dumps(value)
    return str(getattr(value, "__name__", value))


def fill(kind: str, part: Any, table: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Validate a recipe's table against a component's settings, and fill in the defaults.

    Args:
        table: the recipe's values, without `name`.
        given: arguments that the caller supplies, and that the recipe can't set.

    Returns:
        The component's keyword arguments, defaults included.

    Raises:
        RecipeError: if a key is unknown, a value has the wrong type, or a required value is missing.
    """
    accepted = settings(part)
    hints = _get_hints(_annotation_owner(part), include_extras=True)
    label = getattr(part, "__name__", str(part))
    values: dict[str, Any] = {}
    for key in table:
        if key not in accepted or key in given:
            known = [each for each in (*accepted, *common_keys(kind, part)) if each not in given]
            raise RecipeError(f"unknown setting `{key}` of `{label}`", suggestion(key, known))
    for key, parameter in accepted.items():
        if key in given:
            values[key] = given[key]
        elif key in table:
            example = _format_setting(key, parameter.default)
            values[key] = convert_value(f"[{kind}] `{key}`", hints.get(key, Any), table[key], example)
        elif parameter.default is inspect.Parameter.empty:
            raise RecipeError(f"`{label}` needs `{key}`, which is missing in [{kind}]")
        else:
            values[key] = parameter.default
    return values


def _format_setting(key: str, value: Any) -> str | None:
    """Return the recipe line `key = value`; None if the value can't be written in a recipe."""
    if not _fits_in_recipe(value):
        return None
    return f"{key} = {json.dumps(value)}"


def _fits_in_recipe(value: Any) -> bool:
    """Return whether a value can be written in a recipe, in the same way as in JSON."""
    if isinstance(value, float):
        return isfinite(value)
    return isinstance(value, bool | int | str | tuple)


def _adapter(hint: Any) -> TypeAdapter[Any]:
    """Return a pydantic `TypeAdapter` for a type, cached if the type is hashable."""
    try:
        return _cached_adapter(hint)  # creating an adapter takes longer than all its uses
    except TypeError:  # an annotation with a list, for example, has no hash
        return _cached_adapter.__wrapped__(hint)


@functools.cache
def _cached_adapter(hint: Any) -> TypeAdapter[Any]:
    """Return a cached pydantic `TypeAdapter` for a type hint, with arbitrary types allowed."""
    return TypeAdapter(hint, config=ConfigDict(arbitrary_types_allowed=True))


def convert_value(label: str, hint: Any, value: Any, instead: str | None = None) -> Any:
    """Validate a TOML value and convert it to an annotated type; strings are not converted to numbers.

    Args:
        instead: a valid recipe line, shown as the error's hint.

    Raises:
        RecipeError: if the value does not match the type.
    """
    try:
        return _adapter(hint).validate_json(json.dumps(value, default=str), strict=True)
    except PydanticSchemaGenerationError as error:  # pragma: no cover - a part with an annotation that can't be read
        raise RecipeError(f"{label} can't be set from a recipe") from error
    except ValidationError as error:
        first = error.errors()[0]
        if first["type"] == "extra_forbidden":
            key = str(first["loc"][-1])
            known = [name for each in (hint, *get_args(hint)) for name in getattr(each, "model_fields", ())]
            raise RecipeError(f"{label}: unknown key `{key}`", suggestion(key, known)) from error
        is_from_validator = first["type"] == "value_error"
        wanted = first["msg"].removeprefix("Value error, ")
        if not is_from_validator or repr(value) not in wanted:
            wanted += f", got {value!r}"
        if not is_from_validator:
            key = label.rpartition(" ")[2].strip("`")
            instead = suggest_unquoted(key, value) or instead
        raise RecipeError(f"{label}: {wanted[:1].lower()}{wanted[1:]}", instead) from error


def build(
    kind: str, table: Mapping[str, Any], given: Mapping[str, Any] | None = None, folder: Path | None = None
) -> Any:
    """Build a component from a recipe's table: an instance, e.g. of a codec, or a function with its settings bound."""
    part: Any = find(kind, table.get("name"), folder)
    is_class = is_dataclass(part)
    rest = {key: value for key, value in table.items() if key != "name"}
    values = fill(kind, part, rest, given or {})
    if is_class:
        try:
            return part(**values)
        except ValueError as error:
            raise RecipeError(f"{kind} `{table['name']}`: {error}") from error
    if not values:
        return part
    return functools.partial(part, **values)


def _get_hints(component: Any, *, include_extras: bool = False) -> dict[str, Any]:
    """Return a component's evaluated annotations. Those of Quorate's own functions and classes are cached."""
    module = getattr(component, "__module__", None) or ""
    is_global = getattr(sys.modules.get(module), getattr(component, "__name__", ""), None) is component
    if is_global and module.startswith("quorate."):
        return dict(_cached_hints(component, include_extras=include_extras))
    return get_type_hints(component, include_extras=include_extras)


_cached_hints = functools.cache(get_type_hints)
