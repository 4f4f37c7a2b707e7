"""Finds the items that no release has exported, and which of them the workspace does not need to export."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from deploy.build.api.exports import Api, Export, Json, is_generated, kind_of


@dataclass(frozen=True)
class Name:
    """An exported item, method or associated constant."""

    export: Export
    item: Json
    paths: frozenset[str]

    @property
    def file(self) -> str:
        return str(self.item["span"]["filename"])

    def __str__(self) -> str:
        return f"{self.file}:{self.item['span']['begin'][0]}: {min(self.paths, key=len)}"


def names(api: Api) -> Iterator[Name]:
    """Returns what the API exports, except modules and what is generated from .proto files."""
    for export in api.exports.values():
        paths = export.paths + export.hidden_paths
        if kind_of(export.item) != "module" and not is_generated(export.item):
            yield Name(export, export.item, frozenset(paths))
        for _, member in api.members(export):
            yield Name(export, member, frozenset(f"{path}::{member['name']}" for path in paths))


def unreleased(current: Api, releases: list[Api]) -> list[Name]:
    released = {path for release in releases for name in names(release) for path in name.paths}
    return [name for name in names(current) if released.isdisjoint(name.paths) and "/compat/" not in name.file]


def unneeded(current: Api, new: list[Name], root: Path) -> list[Name]:
    """Returns the new items that no other crate or test mentions, and that no exported signature needs."""
    files = [path for top in ("agent", "cli", "jepsen", "proto", "server") for path in (root / top).rglob("*.rs")]
    words = {
        str(path.relative_to(root)): set(re.findall(r"\w+", path.read_text(encoding="utf-8")))
        for path in files
        if "released_api" not in path.parts
    }

    def is_mentioned(name: Name) -> bool:
        sources = name.file[: name.file.index("/src/")] + "/src/"
        return any(name.item["name"] in found for file, found in words.items() if not file.startswith(sources))

    candidates = {(name.export.crate, name.item["id"]): name for name in new if not is_mentioned(name)}
    pending = [name for name in names(current) if (name.export.crate, name.item["id"]) not in candidates]
    while pending:
        name = pending.pop()
        for number in _referenced_ids(current, name.export.crate, name.item["inner"]):
            definition = current.resolve(name.export.crate, number)
            if definition in candidates:
                pending.append(candidates.pop(definition))
    return sorted(candidates.values(), key=str)


def _referenced_ids(api: Api, crate: str, value: object) -> Iterator[int]:
    """Returns the IDs of the types and traits in a signature, or in the fields of a type."""
    if isinstance(value, list):
        for element in value:
            is_member = isinstance(element, int) and str(element) in api.crates[crate]["index"]
            yield from _referenced_ids(api, crate, api.item(crate, element)["inner"] if is_member else element)
    elif isinstance(value, dict):
        if "id" in value:
            yield value["id"]
        for key, inner in value.items():
            if key not in ("impls", "implementations"):
                yield from _referenced_ids(api, crate, inner)
