"""The items that the crates of one version export, with all their paths."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = dict[str, Any]
# A crate's name and the ID of an item in it.
ItemId = tuple[str, int]


@dataclass
class Export:
    """An item of a module."""

    crate: str
    item: Json
    paths: list[str] = field(default_factory=list)
    # The paths that `#[doc(hidden)]` marks as kept for an earlier release.
    hidden_paths: list[str] = field(default_factory=list)

    @property
    def path(self) -> str:
        """The shortest path, preferably one within the item's own crate that is not hidden."""
        candidates = self.paths or self.hidden_paths
        return min(candidates, key=lambda path: (not path.startswith(f"{self.crate}::"), path.count(":"), path))


def kind_of(item: Json) -> str:
    return str(next(iter(item["inner"])))


def is_hidden(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} in item["attrs"]


def is_internal(item: Json, path: str) -> bool:
    """Returns whether the item at `path` is a module that only the workspace's own crates may use."""
    # `fairlead_proto::internal` is released, so it hides its modules one by one.
    is_in_internal = "internal" in path.split("::")
    return kind_of(item) == "module" and is_in_internal and is_hidden(item)


def is_generated(item: Json) -> bool:
    """Returns whether an item comes from a .proto file, for which protobuf's rules apply."""
    return "/out/" in (item["span"] or {}).get("filename", "")


class Api:
    """The libraries of one version. Their `internal` modules promise nothing, and are left out by default."""

    def __init__(self, directory: Path, with_internal: bool = False) -> None:
        self._with_internal = with_internal
        self.crates: dict[str, Json] = {
            path.stem: json.loads(path.read_text(encoding="utf-8")) for path in sorted(directory.glob("fairlead*.json"))
        }
        if not self.crates:
            raise FileNotFoundError(f"{directory} has no rustdoc output")
        self._definitions = {
            (tuple(summary["path"]), summary["kind"]): (name, int(number))
            for name, crate in self.crates.items()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and number in crate["index"]
        }
        self.exports: dict[ItemId, Export] = {}
        for name, crate in self.crates.items():
            self._add((name, crate["root"]), name, hidden=False)

    def item(self, crate: str, number: int) -> Json:
        item: Json = self.crates[crate]["index"][str(number)]
        return item

    def resolve(self, crate: str, number: int | None) -> ItemId | None:
        """Returns the definition that an ID in `crate` refers to, or None if it is outside the workspace."""
        if self.crates[crate]["index"].get(str(number), {}).get("crate_id") == 0 and number is not None:
            return crate, number
        summary = self.crates[crate]["paths"].get(str(number))
        return self._definitions.get((tuple(summary["path"]), summary["kind"])) if summary else None

    def impls(self, export: Export) -> Iterator[Json]:
        """Returns the `impl` blocks of a type."""
        details = export.item["inner"][kind_of(export.item)]
        numbers = details.get("impls", []) if isinstance(details, dict) else []
        return (self.item(export.crate, number) for number in numbers)

    def members(self, export: Export) -> Iterator[tuple[Json, Json]]:
        """Returns the public methods and constants of a type, each after its `impl` block."""
        for block in self.impls(export):
            if block["inner"]["impl"]["trait"] is None:
                items = (self.item(export.crate, number) for number in block["inner"]["impl"]["items"])
                yield from ((block, item) for item in items if not is_generated(item))

    def _add(self, item_id: ItemId, path: str, hidden: bool) -> None:
        item = self.item(*item_id)
        if is_internal(item, path) and not self._with_internal:
            return
        hidden = hidden or is_hidden(item)
        export = self.exports.setdefault(item_id, Export(item_id[0], item))
        (export.hidden_paths if hidden else export.paths).append(path)
        if kind_of(item) == "module":
            for (name, _), (child, is_child_hidden) in self._children(item_id).items():
                self._add(child, f"{path}::{name}", hidden or is_child_hidden)

    def _children(self, module: ItemId) -> dict[tuple[str, bool], tuple[ItemId, bool]]:
        """Maps each name in a module, and whether it is a function, to its item and whether the name is hidden."""
        named, from_globs = {}, {}
        for number in self.item(*module)["inner"]["module"]["items"]:
            item = self.item(module[0], number)
            use = item["inner"].get("use")
            target = self.resolve(module[0], use["id"]) if use else (module[0], number)
            if target is None:
                continue
            kind = kind_of(self.item(*target))
            if not use or not use["is_glob"]:
                named[use["name"] if use else item["name"], kind == "function"] = (target, is_hidden(item))
            elif kind == "module":
                for key, (child, hidden) in self._children(target).items():
                    from_globs[key] = (child, hidden or is_hidden(item))
        return from_globs | named
