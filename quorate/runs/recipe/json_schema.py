"""The JSON Schema of recipes, by which editors complete and check them.

It is generated from the components' signatures and docstrings and from the models of settings. It uses draft 7,
which Taplo reads. It checks names, keys and types; `quorate check` also checks that the tables fit together.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from importlib import import_module
from typing import Any, get_type_hints

from pydantic import ConfigDict, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

from quorate.core import quantities, registry
from quorate.core.errors import RecipeError
from quorate.core.mesh import Mesh
from quorate.core.program_traits import get_traits
from quorate.core.sites import Sites
from quorate.core.version import VERSION
from quorate.exchange.aggregators import runtime_arguments
from quorate.runs.recipe.builders import COMMON_TASK_SETTINGS
from quorate.runs.recipe.recipe import SETTINGS, Recipe, Seed
from quorate.runs.recipe.schema import DEFAULTS, OF_LISTS, PARTS, component_arguments
from quorate.tasks.disclosure.tables.plan import AnalysisPlan
from quorate.training.optimizer import known_optimizers

Schema = dict[str, Any]

_NOTHING: Schema = {"not": {}}
_OWN_NAME = {"type": "string", "pattern": ":", "description": "Your own component: `file.py:name` or `module:name`."}
_QUANTITY = {"type": "string", "pattern": r"^\s*[0-9.,]+([eE][-+]?[0-9]+)?\s*[^\s0-9.,]\S*\s*$"}
_BOUNDS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}
_COMMON_TYPES = {**COMMON_TASK_SETTINGS, "seed": Seed, "epochs": int, "clip_norm": float}
"""The types of the keys that `registry.common_keys` names."""
_GIVEN = {"availability": "folder", "cut": "machines", **dict.fromkeys(OF_LISTS, "codec")}
"""Arguments that the recipe's other tables fill in."""


class _TomlSchema(GenerateJsonSchema):
    """A pydantic schema generator for TOML values, in JSON Schema draft 7, with descriptions from docstrings."""

    def generate_inner(self, schema: Any) -> Schema:
        """Generate a schema, and rename pydantic's keys for bounds to those of JSON Schema."""
        # Pydantic keeps its own names for bounds that follow a validator.
        found = super().generate_inner(schema)
        return {_BOUNDS.get(key, key): each for key, each in found.items()} if found.keys() & _BOUNDS.keys() else found

    def float_schema(self, schema: Any) -> Schema:
        """Generate a float's schema, which also accepts null if the value may be infinite."""
        found = super().float_schema(schema)
        is_finite = "le" in schema or "lt" in schema or not schema.get("allow_inf_nan", True)
        return found if is_finite else found | {"type": ["number", "null"]}  # Taplo reads `inf` as null

    def field_title_should_be_set(self, schema: Any) -> bool:
        """Return False, so that no field gets a title."""
        return False

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
        """Return a schema that matches nothing for a type that JSON can't express, instead of raising."""
        return dict(_NOTHING)  # such as a tensor

    def nullable_schema(self, schema: Any) -> Schema:
        """Return the schema of the inner type alone, since TOML has no null."""
        return self.generate_inner(schema["schema"])

    def get_union_of_schemas(self, schemas: list[Schema]) -> Schema:
        """Return the union of the schemas, leaving out those that match nothing."""
        return super().get_union_of_schemas([each for each in schemas if each != _NOTHING] or [dict(_NOTHING)])

    def default_schema(self, schema: Any) -> Schema:
        """Return the schema of the inner type, annotated with its default value."""
        return self.generate_inner(schema["schema"]) | _describe_default(schema.get("default"))

    def tuple_schema(self, schema: Any) -> Schema:
        """Generate a tuple's schema in draft 7 form, with `items` instead of `prefixItems`."""
        found = super().tuple_schema(schema)
        if "prefixItems" in found:
            found |= {"additionalItems": found["items"]} if "items" in found else {}
            found["items"] = found.pop("prefixItems")
        return found

    def function_before_schema(self, schema: Any) -> Schema:
        """Generate the schema of a field with a before-validator; a quantity also accepts text with a unit."""
        found = super().function_before_schema(schema)
        is_quantity = getattr(schema["function"]["function"], "__module__", "") == quantities.__name__
        return {"anyOf": [found, _QUANTITY]} if is_quantity else found

    def model_schema(self, schema: Any) -> Schema:
        """Generate a model's schema, adding descriptions from its docstring."""
        found, model = super().model_schema(schema), schema["cls"]
        properties, texts = found.get("properties", {}), _read_arguments(model)
        for name in properties.keys() & texts.keys():
            properties[name] = _with_description(properties[name], texts[name])
        if isinstance(values := found.get("additionalProperties"), dict):  # a dotted name of a layer is a nested table
            found["additionalProperties"] = {"anyOf": [values, {"type": "object"}]}
        return found | {"description": _docstring_summary(model)}


def recipe_schema(log: Callable[[str], None] = lambda text: None) -> Schema:
    """Return the JSON Schema of recipes.

    Args:
        log: A callback that receives a line for each component whose settings are unknown because a package is missing.
    """
    definitions: Schema = {}
    texts = _read_arguments(Recipe)
    properties = {
        "seed": _with_description(_annotation_schema(Seed, definitions), texts["seed"]),
        "workers": {"type": "integer", "minimum": 1, "description": texts["workers"]},
    }
    for kind in PARTS:
        if kind not in registry.KINDS:
            continue
        name = registry.KINDS[kind]
        if name not in definitions:
            definitions[name] = _component_kind_schema(kind, definitions, log)
        table = {"$ref": f"#/definitions/{name}"}
        several = {"type": "array", "items": table}
        found = several if kind in OF_LISTS else {"anyOf": [table, several]} if kind == "learning_rate" else table
        default = f" Default: `{DEFAULTS[kind]['name']}`." if DEFAULTS.get(kind) else ""
        properties[kind] = _with_description(found, definitions[name]["description"] + default)
    for key, model in {"mesh": Mesh, "sites": Sites, **SETTINGS}.items():
        properties[key] = _annotation_schema(model, definitions)
    plan = _annotation_schema(AnalysisPlan, definitions)
    properties["plan"] = plan | {"type": ["object", "string"]}  # or the name of its file
    protocols = _component_kind_schema("secure_aggregation", definitions, log)
    secure = properties["privacy"]["properties"]["secure_aggregation"]
    secure["anyOf"] = [{"type": "boolean"}, protocols["properties"]["name"], protocols]
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": f"Recipe of Quorate {VERSION}",
        "type": "object",
        "properties": properties,
        "required": ["program"],
        "additionalProperties": False,
        "definitions": definitions,
    }


def _component_kind_schema(kind: str, definitions: Schema, log: Callable[[str], None]) -> Schema:
    """Return the schema of a recipe table that names any component of one kind.

    A condition on each name checks its settings. Editors don't complete from conditions, so the table also lists the
    keys of all components, with descriptions only.
    """
    summaries, optimizers = registry.in_recipes(kind), known_optimizers() if kind == "optimizer" else {}
    summaries = {name: f"`torch.optim.{each.__name__}`" for name, each in optimizers.items()} | summaries
    names: list[Schema] = [{"const": name, "description": text} for name, text in summaries.items()]
    if optimizers:
        names.append({"type": "string", "pattern": "|".join(map(_match_any_case, optimizers))})
    conditions, users = list[Schema](), dict[str, dict[str, list[str]]]()
    for name in summaries:
        try:
            settings = _component_settings_schema(kind, optimizers.get(name) or registry.find(kind, name), definitions)
        except RecipeError as error:
            log(f"the settings of {kind} `{name}` are not checked: {error.problem}")
            continue
        is_named = {"type": "string", "pattern": _match_any_case(name)} if optimizers else {"const": name}
        conditions.append({"if": {"properties": {"name": is_named}, "required": ["name"]}, "then": settings})
        for key, each in settings["properties"].items():
            default = f"Default: `{json.dumps(each['default'])}`." if "default" in each else ""
            users.setdefault(key, {}).setdefault(f"{each.get('description', '')} {default}".strip(), []).append(name)
    keys = {
        key: {"description": "\n\n".join(f"{', '.join(names)}: {text}".rstrip(": ") for text, names in texts.items())}
        for key, texts in users.items()
    }
    return {
        "type": "object",
        "description": _docstring_summary(import_module(registry.package(kind))),
        "properties": keys | {"name": {"anyOf": [*names, _OWN_NAME], "description": "The component's name."}},
        "required": ["name"],
        "allOf": conditions,
    }


def _component_settings_schema(kind: str, part: Any, definitions: Schema) -> Schema:
    """Return the schema of the settings of one component."""
    given = {_GIVEN.get(kind), *(component_arguments(part) if kind == "program" else ())}
    given |= set(runtime_arguments(part)) if kind.endswith(("aggregator", "program")) else set()
    accepted, texts = inspect.signature(part).parameters, _read_arguments(part)
    is_plain_class = inspect.isclass(part) and not is_dataclass(part)
    hints = get_type_hints(part.__init__ if is_plain_class else part, include_extras=True)
    properties: Schema = {"name": {}}
    required = []
    for setting in registry.describe_settings(part):
        if setting.name not in given:
            default = accepted[setting.name].default
            found = _annotation_schema(hints.get(setting.name, Any), definitions)
            found = _with_description(found, setting.text or texts.get(setting.name, ""))
            properties[setting.name] = found | _describe_default(default)
            required += [setting.name] if default is inspect.Parameter.empty else []
    if kind == "program" and (complete := get_traits(part).default_training):
        required = [each for each in required if each not in complete({})["program"]]
    common = registry.common_keys(kind, part)
    for key, text in common.items():
        properties[key] = _with_description(_annotation_schema(_COMMON_TYPES[key], definitions), text)
    table: Schema = {"properties": properties, "additionalProperties": False}
    if "epochs" in common and "steps" in required:
        required.remove("steps")
        table["anyOf"] = [{"required": ["steps"]}, {"required": ["epochs"]}]
    if "formula" in properties:  # a formula names the target, and a plan the file
        table["anyOf"] = [{"required": required}, {"required": ["formula"]}, {"required": ["target", "predictors"]}]
        return table
    return table | ({"required": required} if required else {})


def _annotation_schema(hint: Any, definitions: Schema) -> Schema:
    """Return the JSON Schema of a type annotation, and add the models that it references to `definitions`."""
    has_config = hasattr(hint, "model_config") or is_dataclass(hint)
    adapter = TypeAdapter(hint, config=None if has_config else ConfigDict(arbitrary_types_allowed=True))
    found = adapter.json_schema(ref_template="#/definitions/{model}", schema_generator=_TomlSchema)
    definitions.update(found.pop("$defs", {}))
    return found


def _with_description(schema: Schema, text: str) -> Schema:
    """Return a schema with a description added; a `$ref` is wrapped, since draft 7 ignores its sibling keys."""
    if "$ref" in schema:
        schema = {"allOf": [{"$ref": schema["$ref"]}]} | {key: each for key, each in schema.items() if key != "$ref"}
    return schema | ({"description": re.sub(r"\bNone: ", "if left out: ", text)} if text else {})


def _describe_default(value: Any) -> Schema:
    """Return the schema entry `default` for a value; {} unless both TOML and JSON can represent it."""
    try:
        return {} if value is None else {"default": json.loads(json.dumps(value, allow_nan=False))}
    except (TypeError, ValueError):
        return {}


def _read_arguments(part: Any) -> Mapping[str, str]:
    """Return the description of each argument in the docstrings of a function, or of a class and its bases."""
    found: dict[str, str] = {}
    for each in reversed(getattr(part, "__mro__", [part])):
        if each.__module__.startswith("quorate."):
            found |= registry.docstring_entries("Args", inspect.getdoc(each))
    return found


def _docstring_summary(documented: Any) -> str:
    return " ".join((inspect.getdoc(documented) or "").split("\n\n")[0].split())


def _match_any_case(name: str) -> str:
    """Return a pattern for a name in any case; patterns of JSON Schema have no flags."""
    return "^" + "".join(f"[{each}{each.upper()}]" if each.isalpha() else each for each in name) + "$"
