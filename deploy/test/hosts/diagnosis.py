"""Reads the JSON reports of `fairlead check` and `fairlead why`."""

import json
import re

_FIREWALL_COMMAND = re.compile(r"(ufw|firewall-cmd|nft|ip6?tables(-nft|-legacy)?) ")


def findings(result, level=None):
    """Returns the findings of a finished command, optionally only those of one level."""
    if not result.stdout.startswith("{"):
        return []
    report = json.loads(result.stdout)
    found = report.get("findings") or [item for section in report.get("sections", []) for item in section["findings"]]
    return [finding for finding in found if level in (None, finding["level"])]


def describe(result):
    """Returns the exit code and everything that the command found wrong, and then what it warned of."""
    lines = [f"exit code {result.returncode}", *result.stderr.splitlines()]
    for finding in sorted(findings(result), key=lambda finding: finding["level"] != "wrong"):
        if finding["level"] != "ok":
            lines += [f"[{finding['level']}] {finding['text']}", *(f"  {line}" for line in finding["details"])]
            lines += [f"  hint: {finding['hint']}"] if finding["hint"] else []
    return lines


def firewall_commands(result):
    """Returns the hints that are firewall commands. They must run exactly as printed."""
    hints = [finding["hint"] for finding in findings(result, "wrong")]
    return list(dict.fromkeys(filter(_FIREWALL_COMMAND.match, hints)))
