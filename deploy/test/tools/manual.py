"""The code blocks of the manual, so that scenarios run them as written.

A block in any language but `sh` is a file if its first line is a comment with only the file's name.
"""

import re

from deploy.harness.sandbox import HOME, TOOLS_ROOT
from deploy.test.tools.machine import Machine


def load_examples(heading: str) -> list[str]:
    """Saves the files of a section of docs/recipes/tools.md, and returns its shell blocks."""
    return _load((TOOLS_ROOT / "docs/recipes/tools.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0], ())


def load_recipe(name: str, *machines: Machine) -> list[str]:
    """Saves the files of docs/recipes/NAME.md, and returns its shell blocks. Absolute paths are on `machines`."""
    return _load((TOOLS_ROOT / f"docs/recipes/{name}.md").read_text(), machines)


def _load(markdown: str, machines: tuple[Machine, ...]) -> list[str]:
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", markdown, re.MULTILINE | re.DOTALL)
    for language, text in blocks:
        if language == "sh" or not (named := re.match(r"# (\S+)\n", text)):
            continue
        if named[1].startswith("/"):
            for machine in machines:
                machine.write(named[1], text)
        else:
            (HOME / named[1]).parent.mkdir(parents=True, exist_ok=True)
            (HOME / named[1]).write_text(text)
    return [text for language, text in blocks if language == "sh"]
