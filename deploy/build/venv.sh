#!/usr/bin/env bash
# Creates a Python virtual environment in the cache with exactly the packages pinned in deploy/build/NAME.txt, and
# prints its bin directory. The system's Python is not changed.
# Usage: venv.sh NAME
set -euo pipefail
name=${1:?usage: venv.sh NAME}
pins=$(dirname "$(realpath "$0")")/$name.txt
directory=${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/$name
mkdir -p "$directory"
exec 9> "$directory/lock"
flock 9
wanted=$(python3 --version && cat "$pins")
if [ "$(cat "$directory/venv/made-of" 2> /dev/null)" != "$wanted" ]; then
  echo "venv.sh: installing the Python packages of $name.txt into $directory" >&2
  rm -rf "$directory/venv"
  python3 -m venv "$directory/venv" >&2
  "$directory/venv/bin/python3" -m pip -q --disable-pip-version-check install --no-deps --only-binary :all: -r "$pins" >&2
  echo "$wanted" > "$directory/venv/made-of"
fi
echo "$directory/venv/bin"
