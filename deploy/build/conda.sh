#!/usr/bin/env bash
# Installs the conda-forge packages pinned in deploy/build/conda/NAME.txt into the cache, once, and prints their prefix.
# The conda client is py-rattler, in a virtual environment of its own. FAIRLEAD_CONDA_CHANNEL names a mirror.
# Usage: conda.sh NAME
set -euo pipefail
name=${1:?usage: conda.sh NAME}
here=$(dirname "$(realpath "$0")")
pins=$here/conda/$name.txt
[ -f "$pins" ] || { echo "conda.sh: no packages are pinned for $name ($pins does not exist)" >&2; exit 1; }
directory=${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/conda
prefix=$directory/$name
mkdir -p "$directory"
exec 9> "$directory/lock"
flock 9
if ! cmp -s "$pins" "$prefix/pins.txt"; then
  channel=${FAIRLEAD_CONDA_CHANNEL:-conda-forge}
  echo "conda.sh: installing $name from $channel into $prefix" >&2
  client=$("$here/venv.sh" conda-client)
  rm -rf "$prefix"
  "$client/python3" "$here/conda_install.py" --channel "$channel" "$pins" "$prefix" >&2 || { rm -rf "$prefix"; exit 1; }
  # Written last: an interrupted installation is repeated.
  cp "$pins" "$prefix/pins.txt"
fi
echo "$prefix"
