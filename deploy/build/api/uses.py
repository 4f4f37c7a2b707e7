"""Writes Rust that compiles only while every item of a release keeps its paths, signature, fields and traits."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from string import ascii_lowercase

from deploy.build.api.exports import Api, Export, Json, is_generated, is_hidden, kind_of
from deploy.build.api.syntax import Syntax, UnnameableError, joined, public_path

CHECKED_TRAITS = {"Clone", "Copy", "Debug", "Default", "Display", "Eq", "Error", "Hash", "Ord", "Send", "Sync"}
NO_GENERICS: Json = {"params": [], "where_predicates": []}


def checks(api: Api, grown: set[str]) -> Iterator[tuple[str, str]]:
    """Returns the checks, each after its crate. The types in `grown` may have gained fields or variants."""
    names = defaultdict(list)
    exports = [one for one in api.exports.values() if one.paths and kind_of(one.item) != "module"]
    for export in exports:
        for path in export.paths if not is_generated(export.item) else []:
            module, _, name = path.rpartition("::")
            names[module].append(name)
    for module in sorted(names):
        yield module.partition("::")[0], f"use {module}::{{{', '.join(sorted(set(names[module])))}}};"
    for export in sorted(exports, key=lambda export: export.path):
        for check in _checks_of(api, export, is_grown=not grown.isdisjoint(export.paths)):
            try:
                if text := check():
                    yield export.crate, text
            except UnnameableError:
                continue


def _checks_of(api: Api, export: Export, is_grown: bool) -> Iterator[Callable[[], str]]:
    syntax, path, kind = Syntax(api, export.crate), export.path, kind_of(export.item)
    details = export.item["inner"][kind]
    for block, member in api.members(export):
        if not is_hidden(block) and not is_hidden(member):
            yield partial(_member, syntax, block["inner"]["impl"], member, is_generated(export.item))
    if is_generated(export.item):
        return
    if kind == "function":
        yield partial(_call, syntax, path, details, NO_GENERICS)
    elif kind in ("constant", "static"):
        yield lambda: f"fn value() {{ let _: &{syntax.type(details['type'])} = &{path}; }}"
    elif kind == "trait":
        for member in (api.item(export.crate, number) for number in details["items"]):
            if kind_of(member) == "function":
                yield partial(_trait_method, syntax, path, details["generics"], member)
    elif kind in ("struct", "enum"):
        is_open = is_grown or "non_exhaustive" in export.item["attrs"]
        yield partial(_match, syntax, export, is_open)
        if not details["generics"]["params"]:
            yield partial(_traits, api, export, CHECKED_TRAITS - {"Copy"} if is_grown else CHECKED_TRAITS)


def _instance(path: str, generics: Json) -> str:
    return path + joined("<", (parameter["name"] for parameter in generics["params"]), ">")


def _member(syntax: Syntax, block: Json, member: Json, is_protobuf: bool) -> str:
    syntax = replace(syntax, self_type=syntax.type(block["for"]))
    path, details = f"<{syntax.self_type}>::{member['name']}", member["inner"][kind_of(member)]
    if kind_of(member) == "function":
        return _call(syntax, path, details, block["generics"])
    if is_protobuf and "array" in details["type"]:
        # A list of an enum's values grows with the enum.
        return f"fn value() {{ let _: &[{syntax.type(details['type']['array']['type'])}] = &{path}; }}"
    return f"fn value() {{ let _: {syntax.type(details['type'])} = {path}; }}"


def _trait_method(syntax: Syntax, path: str, generics: Json, method: Json) -> str:
    implementor = f"This: {_instance(path, generics)}"
    function = method["inner"]["function"]
    return _call(replace(syntax, self_type="This"), f"This::{method['name']}", function, generics, implementor)


def _call(syntax: Syntax, path: str, function: Json, outer_generics: Json, *extra_parameters: str) -> str:
    """Returns a function with the released signature that calls the item."""
    generics = (outer_generics, function["generics"])
    parameters = [*(one for each in generics for one in syntax.parameters(each)), *extra_parameters]
    inputs, output = function["sig"]["inputs"], function["sig"]["output"]
    types = [syntax.type(type_) for _, type_ in inputs]
    # Elided lifetimes in the result are that of `self`.
    receiver = inputs[0][1].get("borrowed_ref") if inputs and inputs[0][0] == "self" else None
    with_self = replace(syntax, elided=(receiver["lifetime"] or "'this") if receiver else None)
    if receiver:
        types[0] = syntax.type({"borrowed_ref": receiver | {"lifetime": with_self.elided}})
        parameters += [] if receiver["lifetime"] else ["'this"]
    parameters.sort(key=lambda parameter: not parameter.startswith("'"))
    names = ascii_lowercase[: len(types)]
    is_async = function["header"]["is_async"]
    return (
        ("async " if is_async else "const " if function["header"]["is_const"] else "")
        + f"fn call{joined('<', parameters, '>')}"
        + f"({', '.join(f'{name}: {type_}' for name, type_ in zip(names, types, strict=True))})"
        + (f" -> {with_self.type(output)}" if output else "")
        + joined(" where ", (one for each in generics for one in syntax.predicates(each)))
        + f" {{ {path}({', '.join(names)}){'.await' if is_async else ''} }}"
    )


def _match(syntax: Syntax, export: Export, is_open: bool) -> str:
    """Returns a function that matches every field and variant."""
    details = export.item["inner"][kind_of(export.item)]
    instance = _instance(export.path, details["generics"])
    syntax = replace(syntax, self_type=instance)
    if "variants" in details:
        variants = [syntax.api.item(export.crate, number) for number in details["variants"]]
        arms = [
            _arm(syntax, f"{export.path}::{one['name']}", one["inner"]["variant"]["kind"], is_open) for one in variants
        ]
        arms += ["_ => {}"] if is_open else []
    else:
        arms = [_arm(syntax, export.path, details["kind"], is_open)]
        if arms[0].endswith("{ .. } => {}"):
            return ""
    parameters = joined("<", syntax.parameters(details["generics"]), ">")
    return f"fn fields{parameters}(value: &{instance}) {{ match value {{ {' '.join(arms)} }} }}"


def _arm(syntax: Syntax, path: str, shape: Json | str, is_open: bool) -> str:
    numbers: list[int | None] = []
    if isinstance(shape, dict):
        (fields,) = shape.values()
        numbers = fields if isinstance(fields, list) else fields["fields"] + [None] * fields["has_stripped_fields"]
    patterns, statements = [], []
    for index, member in enumerate(syntax.api.item(syntax.crate, number) for number in numbers if number is not None):
        patterns.append(f"{member['name']}: f{index}")
        statements.append(f"let _: &{syntax.type(member['inner']['struct_field'])} = f{index};")
    patterns += [".."] if is_open or None in numbers else []
    return f"{path} {{{joined(' ', patterns, ' ')}}} => {{{joined(' ', statements, ' ', ' ')}}}"


def _traits(api: Api, export: Export, checked: set[str]) -> str:
    blocks = (block["inner"]["impl"] for block in api.impls(export))
    traits = (block["trait"] for block in blocks if not block["is_negative"] and block["blanket_impl"] is None)
    paths = (api.crates[export.crate]["paths"][str(trait["id"])]["path"] for trait in traits if trait)
    names = {public_path("::".join(path)) for path in paths if path[0] == "core" and path[-1] in checked}
    return joined(f"fn traits() where {export.path}: ", sorted(names), " {}", " + ")
