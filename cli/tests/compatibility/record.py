#!/usr/bin/env python3
"""Records the flags and protobuf descriptors of a release for the compatibility test. See README.md."""

import argparse
import gzip
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# FAIRLEAD_* variables would change the flags' values and the help.
ENVIRONMENT = {"HOME": "/nonexistent", "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}


def json_lines(values: list[Json]) -> str:
    """Formats a JSON array with one element per line."""
    return "[\n" + ",\n".join(json.dumps(value) for value in values) + "\n]\n"


def parse_flag(heading: str, body: str) -> Json:
    """Parses one option of the long help, such as `-o, --output <FORMAT>` and the text below it."""
    found = re.fullmatch(r"(?:(-\w), )?(--[\w-]+|-\w)(.*)", heading)
    if not found:
        raise ValueError(f"cannot parse the option {heading!r}")
    short, name, value = found.groups()
    flag: Json = {"flag": name, "value": re.sub(r"<[^>]*>", "VALUE", value.strip())}
    text = " ".join(body.split())
    variables = re.findall(r"\[env: (\w+)", text)
    values = re.findall(r"^ +- ([\w-]+)(?::|$)", body.partition("Possible values:")[2], re.MULTILINE)
    for listed in re.findall(r"\[possible values: ([^]]*)\]", text):
        values += listed.split(", ")
    # A default such as "the host's name", "--port" or "none" is a description, which may be reworded.
    defaults = re.findall(r"\[default: (?!--)(\S+)\]", text)
    defaults = [default for default in defaults if default != "none" or default in values]
    optional = {"short": short, "env": "".join(variables[-1:]), "default": "".join(defaults[-1:]), "values": values}
    return flag | {key: content for key, content in optional.items() if content}


def read_flags(binary: Path, path: tuple[str, ...] = (), inherited: tuple[Json, ...] = ()) -> Iterator[Json]:
    """Yields the flags of a command and of its subcommands. The test also uses this for the current binary."""
    text = subprocess.check_output([binary, *path, "--help"], encoding="utf-8", env=ENVIRONMENT)
    # The first screen has only some of the commands.
    if not path and "help --all" in text:
        text = subprocess.check_output([binary, "help", "--all"], encoding="utf-8", env=ENVIRONMENT)
    commands: list[str] = []
    flags: list[Json] = []
    for title, section in re.findall(r"^(\S.*):\n((?:(?: .*)?\n)*)", text, re.MULTILINE):
        if title.lower().endswith("commands"):
            commands += [name for name in re.findall(r"^  (\S+)", section, re.MULTILINE) if name != "help"]
        elif title.lower().endswith("options"):
            # The help text follows the option on the same line or on lines that are indented further.
            option = r"^ {2,6}(-\S+(?: \S+)*)(.*\n(?:(?: {7}.*)?\n)*)"
            listed = [parse_flag(heading, body) for heading, body in re.findall(option, section, re.MULTILINE)]
            flags += listed
            if title == "Global options" and not path:
                inherited = tuple(listed)
    for name in commands:
        yield from read_flags(binary, (*path, name), inherited)
    # Only the first help lists the global options.
    own = {flag["flag"] for flag in flags}
    for flag in (*flags, *(flag for flag in inherited if flag["flag"] not in own)):
        yield {"command": " ".join(("fairlead", *path)), **flag}


def record_release(binary: Path, output: Path, descriptors: Path) -> None:
    content = descriptors.read_bytes()
    if content not in binary.read_bytes():
        raise ValueError(f"{descriptors} is not the descriptor set that {binary} embeds")
    output.mkdir(parents=True, exist_ok=True)
    (output / "descriptors.bin.gz").write_bytes(gzip.compress(content, mtime=0))
    (output / "flags.json.gz").write_bytes(gzip.compress(json_lines(list(read_flags(binary))).encode(), mtime=0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("output", type=Path, nargs="?", default=Path(__file__).parent, help="default: this directory")
    parser.add_argument("--release", nargs=2, metavar=("VERSION", "DESCRIPTORS"), help="record flags and descriptors")
    parser.add_argument("--print-flags", action="store_true", help="print the binary's flags as JSON")
    arguments = parser.parse_args()
    if not (arguments.release or arguments.print_flags):
        parser.error("pass --release or --print-flags")
    binary = arguments.binary.resolve()
    if arguments.release:
        version, descriptors = arguments.release
        record_release(binary, arguments.output / version, Path(descriptors))
    if arguments.print_flags:
        print(json_lines(list(read_flags(binary))), end="")


if __name__ == "__main__":
    main()
