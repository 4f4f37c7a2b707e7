"""The examples of docs/tools.md, so that scenarios run them as written."""

import re

from lab import HOME, TOOLS_ROOT


def load_examples(heading):
    """Saves the section's YAML blocks under the names in their first lines, and returns its shell blocks."""
    section = (TOOLS_ROOT / "tools.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    for language, text in blocks:
        if language == "yaml":
            (HOME / text.splitlines()[0].removeprefix("# ")).write_text(text)
    return [text for language, text in blocks if language == "sh"]
