#!/usr/bin/env bash
# Checks the dependencies' licences and bans (deny.toml). Takes cargo-deny from conda-forge unless it is installed;
# failing that, builds it once per machine (about 3 minutes on two cores) into the cache folder.
set -euo pipefail
cd "$(dirname "$0")/../.."
cache=${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}
version=0.19.0
deny=$(command -v cargo-deny || echo "$cache/tools/bin/cargo-deny")
if [ ! -x "$deny" ] && prefix=$(deploy/build/conda.sh cargo-deny); then deny=$prefix/bin/cargo-deny; fi
if [ ! -x "$deny" ]; then
  echo "deny.sh: building cargo-deny $version once into $cache/tools (about 3 minutes on two cores) ..." >&2
  env -u CARGO_TARGET_DIR -u RUSTFLAGS cargo install -q cargo-deny --locked --version "$version" --root "$cache/tools"
fi
"$deny" --log-level error --locked check licenses bans
