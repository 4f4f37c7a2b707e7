#!/usr/bin/env python3
"""Writes what the program is made of, as CycloneDX 1.5 (JSON): every crate that is linked into `fairlead`, with its licence and
the hash of Cargo.lock, and the C and C++ libraries that some crates carry. Crates of tests and of the build are not in it.

Usage: sbom.py VERSION [TARGET [GCC]] > FILE    in the workspace; SOURCE_DATE_EPOCH is its time; GCC: the version whose libraries it links
"""

import datetime
import json
import os
import subprocess
import sys
import tomllib
import uuid

TARGET = sys.argv[2] if len(sys.argv) > 2 else "x86_64-unknown-linux-gnu"
# What a crate carries beside its own code; its version is in the crate's, after the +.
CARRIED = {
    "librocksdb-sys": ("rocksdb", "GPL-2.0-only OR Apache-2.0", lambda meta: meta),
    "lz4-sys": ("lz4", "BSD-2-Clause", lambda meta: meta.removeprefix("lz4-")),
    "tikv-jemalloc-sys": ("jemalloc", "BSD-2-Clause", lambda meta: meta.split("-")[0]),
}


def linked(metadata):
    """Ids of the packages that the program links, and of what each of them does."""
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    root = next(p["id"] for p in metadata["packages"] if p["name"] == "fairlead" and p["id"] in metadata["workspace_members"])
    # The metadata has the optional dependencies that the workspace's tests enable, too.
    command = ["cargo", "tree", "--locked", "--package", "fairlead", "--edges", "normal", "--target", TARGET, "--prefix", "none"]
    tree = {tuple(line.split()[:2]) for line in subprocess.check_output(command, text=True).splitlines()}
    used = {p["id"] for p in metadata["packages"] if (p["name"], "v" + p["version"]) in tree}
    edges, todo = {}, [root]
    while todo:
        one = todo.pop()
        if one in edges:
            continue
        # kind None: neither dev nor build.
        edges[one] = sorted(
            dep["pkg"] for dep in nodes[one]["deps"] if dep["pkg"] in used and any(kind["kind"] is None for kind in dep["dep_kinds"])
        )
        todo += edges[one]
    return root, edges


def component(package, checksums):
    name, version = package["name"], package["version"]
    is_ours = package["source"] is None
    made = {
        "type": "application" if name == "fairlead" else "library",
        "bom-ref": f"pkg:cargo/{name}@{version}",
        "name": name,
        "version": version,
        "scope": "required",
        "purl": f"pkg:cargo/{name}@{version}",
    }
    if package.get("description"):
        made["description"] = " ".join(package["description"].split())
    if package.get("license"):
        # The old way to say OR.
        made["licenses"] = [{"expression": package["license"].replace("/", " OR ")}]
    if not is_ours:
        made["hashes"] = [{"alg": "SHA-256", "content": checksums[name, version]}]
        if package.get("repository"):
            made["externalReferences"] = [{"type": "vcs", "url": package["repository"]}]
    return made


def main():
    release = sys.argv[1]
    command = ["cargo", "metadata", "--format-version", "1", "--locked", "--filter-platform", TARGET]
    metadata = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    with open("Cargo.lock", "rb") as file:
        text = file.read()
    lock = tomllib.loads(text.decode())
    checksums = {(p["name"], p["version"]): p.get("checksum") for p in lock["package"]}
    packages = {p["id"]: p for p in metadata["packages"]}
    root, edges = linked(metadata)
    made = {one: component(packages[one], checksums) for one in edges}
    own = made.pop(root)
    own["version"] = release
    depends = [
        {"ref": (made.get(one) or own)["bom-ref"], "dependsOn": [made[dep]["bom-ref"] for dep in deps]}
        for one, deps in edges.items()
    ]
    carried = []
    for one in made.values():
        if one["name"] in CARRIED and "+" in one["version"]:
            name, licence, version = CARRIED[one["name"]]
            version = version(one["version"].split("+", 1)[1])
            ref = f"pkg:generic/{name}@{version}"
            carried.append(
                {
                    "type": "library",
                    "bom-ref": ref,
                    "name": name,
                    "version": version,
                    "scope": "required",
                    "purl": ref,
                    "licenses": [{"expression": licence}],
                }
            )
            next(d for d in depends if d["ref"] == one["bom-ref"])["dependsOn"].append(ref)
            depends.append({"ref": ref, "dependsOn": []})
    runtimes = [("rust-std", subprocess.check_output(["rustc", "--version"], text=True).split()[1], "MIT OR Apache-2.0")]
    for gcc in sys.argv[3:]:
        runtimes += [(name, gcc, "GPL-3.0-or-later WITH GCC-exception-3.1") for name in ("libgcc", "libstdc++")]
    for name, version, licence in runtimes:
        ref = f"pkg:generic/{name.replace('+', '%2B')}@{version}"
        fields = {"type": "library", "bom-ref": ref, "name": name, "version": version, "scope": "required", "purl": ref}
        carried.append(fields | {"licenses": [{"expression": licence}]})
        next(d for d in depends if d["ref"] == own["bom-ref"])["dependsOn"].append(ref)
        depends.append({"ref": ref, "dependsOn": []})
    epoch = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
    time = datetime.datetime.fromtimestamp(epoch, datetime.timezone.utc)
    bom = {
        "$schema": "http://cyclonedx.org/schema/bom-1.5.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, release + TARGET + text.decode())}",
        "version": 1,
        "metadata": {"timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ"), "component": own},
        "components": sorted(list(made.values()) + carried, key=lambda one: one["bom-ref"]),
        "dependencies": sorted(depends, key=lambda one: one["ref"]),
    }
    json.dump(bom, sys.stdout, indent=1, ensure_ascii=False)
    print()


main()
