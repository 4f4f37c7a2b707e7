"""Writes rustdoc's types, bounds and generics as Rust that compiles outside the crates."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from deploy.build.api.exports import Api, Json

# Rustdoc knows only where another crate defines an item. The first of these rules that matches finds a public path.
PUBLIC_MODULES = {
    r"(?:alloc|core|std)::(?:collections|sync::poison::\w+)\b.*::(?=\w*(?:Map|Set|Deque)$)": "std::collections::",
    r"core::sync::atomic::": "std::sync::atomic::",
    r"(?:alloc|core|std)::(\w+)::(?:\w+::)*": r"std::\1::",
    r"axum(?:_core)?::(body|extract|middleware|response)::(?:\w+::)*": r"axum::\1::",
    r"bytes::bytes::": "prost::bytes::",
    r"futures_core::(\w+)::": r"futures::\1::",
    r"hickory_net::": "hickory_server::net::",
    r"(hickory_proto|opentelemetry|tokio_util|tokio_stream)::(\w+)::(?:\w+::)*": r"\1::\2::",
    r"nix::sys::(\w+)::": r"nix::sys::\1::",
    r"openraft::type_config::alias::": "openraft::alias::",
    r"rustls::verify::": "rustls::server::danger::",
    r"tonic_reflection::server::": "tonic_reflection::server::",
    r"rustls::crypto::": "rustls::crypto::",
    r"rustls_pki_types::": "rustls::pki_types::",
    r"serde(?:_core)?::(\w+)::": r"serde::\1::",
    r"tokio::runtime::task::(?:error|join)::": "tokio::task::",
    r"tokio::sync::(mpsc|oneshot|watch)::(?:\w+::)*": r"tokio::sync::\1::",
    r"tokio::sync::notify::(?=Notified)": "tokio::sync::futures::",
    r"(tokio|tonic)::(body|io|metadata|net|service|sync|transport)::(?:\w+::)*": r"\1::\2::",
    r"zvariant::(?:\w+::)*": "zbus::zvariant::",
    r"(\w+)::(?:\w+::)*": r"\1::",
}
PRELUDE = re.compile(
    r"std::\w+::(AsRef|Box|Clone|Copy|Default|Eq|Fn|FnMut|FnOnce|Future|Into|IntoIterator|Iterator|Option|Ord|PartialEq"
    r"|PartialOrd|Send|Sized|String|Sync|Vec)|std::result::(Result)"
)


class UnnameableError(Exception):
    """A signature has a type that programs cannot name."""


def public_path(definition: str) -> str:
    """Returns the path by which programs use an item of another project."""
    for pattern, replacement in PUBLIC_MODULES.items():
        path, count = re.subn(f"^{pattern}", replacement, definition)
        if count:
            short = PRELUDE.fullmatch(path)
            return short[1] or short[2] if short else path
    return definition


def joined(opening: str, parts: Iterable[str], closing: str = "", separator: str = ", ") -> str:
    """Joins the parts between `opening` and `closing`. Returns nothing if there are none."""
    text = separator.join(parts)
    return f"{opening}{text}{closing}" if text else ""


@dataclass(frozen=True)
class Syntax:
    """The context of a signature."""

    api: Api
    crate: str
    self_type: str = "Self"
    # The name of elided lifetimes, if they need one.
    elided: str | None = None

    def type(self, value: Json) -> str:
        ((kind, inner),) = value.items()
        match kind:
            case "primitive":
                return "!" if inner == "never" else str(inner)
            case "generic":
                return self.self_type if inner == "Self" else str(inner)
            case "resolved_path":
                return self.path(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                return self._reference(inner)
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                traits = [self._trait(one) for one in inner["traits"]]
                return "dyn " + " + ".join(traits + ([self._lifetime(inner["lifetime"])] if inner["lifetime"] else []))
            case "function_pointer":
                return "fn" + self._arguments_and_result([one for _, one in inner["sig"]["inputs"]], inner["sig"])
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise UnnameableError(kind)

    def path(self, path: Json) -> str:
        definition = self.api.resolve(self.crate, path["id"])
        summary = self.api.crates[self.crate]["paths"].get(str(path["id"]))
        if definition in self.api.exports:
            name = self.api.exports[definition].path
        elif summary and not summary["path"][0].startswith("fairlead"):
            name = public_path("::".join(summary["path"]))
        else:
            raise UnnameableError(path["path"])
        return name + self._arguments(path["args"])

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(self._bound(bound) for bound in bounds)

    def parameters(self, generics: Json) -> list[str]:
        """Returns the declarations of the generic parameters, except those of `impl Trait` arguments."""
        declarations = []
        for parameter in generics["params"]:
            ((kind, inner),) = parameter["kind"].items()
            if kind == "const":
                declarations.append(f"const {parameter['name']}: {self.type(inner['type'])}")
            elif kind == "lifetime":
                declarations.append(parameter["name"] + joined(": ", inner["outlives"], separator=" + "))
            elif not inner["is_synthetic"]:
                declarations.append(parameter["name"] + joined(": ", [self.bounds(inner["bounds"])]))
        return declarations

    def predicates(self, generics: Json) -> list[str]:
        """Returns the parts of the `where` clause."""
        return [
            f"{bound['lifetime']}: {' + '.join(bound['outlives'])}"
            if kind == "lifetime_predicate"
            else f"{self.type(bound['type'])}: {self.bounds(bound['bounds'])}"
            for predicate in generics["where_predicates"]
            for kind, bound in predicate.items()
        ]

    def _lifetime(self, name: str | None) -> str:
        return name if name and name != "'_" else self.elided or name or ""

    def _reference(self, reference: Json) -> str:
        target = self.type(reference["type"])
        if target.startswith(("dyn ", "impl ")) and " + " in target:
            target = f"({target})"
        lifetime = joined("", [self._lifetime(reference["lifetime"])], " ")
        return f"&{lifetime}{'mut ' if reference['is_mutable'] else ''}{target}"

    def _trait(self, trait: Json) -> str:
        binder = joined("for<", (parameter["name"] for parameter in trait["generic_params"]), "> ")
        return binder + ("?" if trait.get("modifier") == "maybe" else "") + self.path(trait["trait"])

    def _bound(self, bound: Json) -> str:
        ((kind, inner),) = bound.items()
        if kind == "use":
            return f"use<{', '.join(name for argument in inner for name in argument.values())}>"
        return self._trait(inner) if kind == "trait_bound" else self._lifetime(inner)

    def _arguments_and_result(self, inputs: list[Json], signature: Json) -> str:
        # A function type has elided lifetimes of its own.
        inner = Syntax(self.api, self.crate, self.self_type)
        result = f" -> {inner.type(signature['output'])}" if signature["output"] else ""
        return f"({', '.join(map(inner.type, inputs))}){result}"

    def _arguments(self, arguments: Json | None) -> str:
        if not arguments:
            return ""
        if call := arguments.get("parenthesized"):
            return self._arguments_and_result(call["inputs"], call)
        parts = [
            self.type(inner) if kind == "type" else self._lifetime(inner) if kind == "lifetime" else inner["expr"]
            for argument in arguments["angle_bracketed"]["args"]
            for kind, inner in argument.items()
        ]
        for constraint in arguments["angle_bracketed"]["constraints"]:
            binding = constraint["binding"]
            if "equality" in binding:
                parts.append(f"{constraint['name']} = {self.type(binding['equality']['type'])}")
            else:
                parts.append(f"{constraint['name']}: {self.bounds(binding['constraint'])}")
        return joined("<", parts, ">")
