"""Installs conda packages that are pinned by SHA-256 into a prefix. Run it through conda.sh."""

import argparse
import asyncio
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from rattler import Gateway, RepoDataRecord, Subdir, install

TIMEOUT_SECONDS = 900


class InstallError(Exception):
    """The pinned packages cannot be installed."""


@dataclass(frozen=True)
class Pin:
    """One line of a pin file."""

    platform: str
    name: str
    version: str
    build: str
    sha256: str

    def __str__(self) -> str:
        return f"{self.name} {self.version} {self.build}"


def parse_pins(text: str, platform: str) -> list[Pin]:
    """Returns the pins for a platform. Blank lines and comments are ignored."""
    pins = []
    for number, line in enumerate(text.splitlines(), start=1):
        columns = line.partition("#")[0].split()
        if not columns:
            continue
        if len(columns) != 5:
            raise InstallError(f"line {number}: expected platform, name, version, build and SHA-256")
        pins.append(Pin(*columns))
    pins = [pin for pin in pins if pin.platform == platform]
    if not pins:
        raise InstallError(f"no package is pinned for {platform}")
    return pins


def select_record(pin: Pin, records: list[RepoDataRecord]) -> RepoDataRecord:
    """Returns the channel's record for a pin. The installer verifies the download against the record's checksum."""
    wanted = (pin.name, pin.version, pin.build)
    builds = [one for one in records if (one.name.normalized, str(one.version), str(one.build)) == wanted]
    if not builds:
        raise InstallError(f"the channel does not have {pin}")
    checksums = [record.sha256.hex() if record.sha256 else "none" for record in builds]
    if pin.sha256 not in checksums:
        raise InstallError(f"wrong checksum for {pin}: expected {pin.sha256}, the channel has {', '.join(checksums)}")
    return builds[checksums.index(pin.sha256)]


async def install_pins(pins: list[Pin], channel: str, prefix: Path) -> None:
    """Downloads the pinned packages, and no others, and installs them without running their scripts."""
    prefix.parent.mkdir(parents=True, exist_ok=True)
    # A new cache each time, so that every package is verified and nothing is left behind.
    with tempfile.TemporaryDirectory(dir=prefix.parent) as cache:
        gateway = Gateway(cache_dir=Path(cache, "repodata"))
        subdirs = [Subdir.current(), Subdir("noarch")]
        found = await gateway.query([channel], subdirs, [pin.name for pin in pins], recursive=False)
        records = [record for source in found for record in source]
        selected = [select_record(pin, records) for pin in pins]
        await install(selected, prefix, Path(cache, "packages"), execute_link_scripts=False, show_progress=False)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--channel", required=True)
    parser.add_argument("pins", type=Path)
    parser.add_argument("prefix", type=Path)
    args = parser.parse_args()
    try:
        pins = parse_pins(args.pins.read_text(encoding="utf-8-sig"), str(Subdir.current()))
        asyncio.run(asyncio.wait_for(install_pins(pins, args.channel, args.prefix), TIMEOUT_SECONDS))
    except TimeoutError:
        reason = f"the download did not finish within {TIMEOUT_SECONDS} s"
    except Exception as error:  # noqa: BLE001 (rattler's exceptions have no other common base class)
        reason = str(error)
    else:
        return 0
    print(f"conda.sh: cannot install {args.pins.stem} from {args.channel}: {reason}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
