"""Runs cargo-semver-checks, and leaves out the findings that break no program or that the project's rules allow."""

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from deploy.build.api.exports import Api, Export, kind_of

GROWTH_LINTS = ("constructible_struct_adds_field", "enum_variant_added", "tuple_struct_to_plain_struct")


def breaks(tool: Path, directory: Path, release: Api, current: Api, grown: set[str]) -> Iterator[str]:
    """Returns the changes since the release in `directory` that break programs. The types in `grown` may change."""
    exports = {path: export for export in current.exports.values() for path in export.paths + export.hidden_paths}
    constants = {path.rpartition("::")[2] for path, export in exports.items() if kind_of(export.item) == "constant"}
    # The tool does not see private fields in this output, and takes their structs for constructible.
    may_change = grown | {path for one in release.exports.values() if _has_private_fields(one) for path in one.paths}
    changeable_names = {exports[path].item["name"] for path in may_change if path in exports}
    for baseline in sorted(directory.glob("fairlead*.json")):
        for lint, finding in _findings(tool, baseline, current):
            first, subject = re.split(r"[ ,]", finding)[:2]
            is_protobuf = "/out/" in finding
            if lint.endswith("_missing") and (subject in exports or first in constants):
                # It has moved to another crate, where the tool does not follow. jepsen/tests/released_api checks it.
                continue
            if lint in GROWTH_LINTS and (is_protobuf or re.split(r"[.:]", subject)[0] in changeable_names):
                continue
            if is_protobuf and "no longer derives Copy" in finding:
                # That follows from a message's first string field.
                continue
            yield f"since {directory.name}, {baseline.stem}: {lint}: {finding}"


def _has_private_fields(export: Export) -> bool:
    shape = export.item["inner"].get("struct", {}).get("kind")
    return isinstance(shape, dict) and (
        None in shape["tuple"] if "tuple" in shape else shape["plain"]["has_stripped_fields"]
    )


def _findings(tool: Path, baseline: Path, current: Api) -> Iterator[tuple[str, str]]:
    # The old names in the `compat` modules are hidden, which the tool would take for their removal.
    visible = json.dumps(current.crates[baseline.stem]).replace('"#[doc(hidden)]"', '"#[doc(inline)]"')
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        file.write(visible)
        file.flush()
        inputs = ["--baseline-rustdoc", str(baseline), "--current-rustdoc", file.name]
        command = [str(tool), "semver-checks", "--release-type", "minor", "--color", "never", *inputs]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    failures = re.findall(
        r"^--- failure (\w+):.*?^Failed in:\n((?:  [^\n]*\n)+)", result.stdout, re.MULTILINE | re.DOTALL
    )
    if result.returncode != 0 and not failures:
        raise RuntimeError(f"cargo-semver-checks failed on {baseline}:\n{result.stderr}")
    return ((lint, line.strip()) for lint, lines in failures for line in lines.splitlines())
