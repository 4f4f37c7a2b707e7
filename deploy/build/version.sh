#!/usr/bin/env bash
# Builds another version of this program. Usage: version.sh later|earlier PROFILE FILE [COMMIT]    (dev, quick or release; the program goes to FILE)
# later: this tree with the next version number, to upgrade to. earlier: COMMIT, to upgrade from; built once.
# Dependencies are those of the build before; what that put into the target folder is put back.
set -euo pipefail
usage="usage: version.sh later|earlier PROFILE FILE [COMMIT]"
which=${1:?$usage} profile=${2:?$usage} file=$(realpath -m "${3:?$usage}")
# By default, the last commit with machine version 6 and data directory format 1.
cd "$(dirname "$0")/../.."
before=${4:-$(awk '$1 == "format-1" {print $2}' cli/tests/compatibility/releases.txt)}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
folder=$target/$([ "$profile" = dev ] && echo debug || echo "$profile")
# In the same place each time, and with the files' times: so cargo builds only what changed.
copy=$target/$which
mkdir -p "$copy"
is=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
case $which in
  later)
    as=${is%.*}.$((${is##*.} + 1))
    git ls-files -z --cached --others --exclude-standard | tar -c --null --files-from=- --ignore-failed-read 2> /dev/null | tar -x -C "$copy"
    ;;
  earlier)
    as=0.0.0
    [ ! -x "$file" ] || [ "$(cat "$file.is" 2> /dev/null)" != "$before" ] || exit 0
    # Another commit may have been built here: remove its files, and give the new ones the current time for cargo.
    find "$copy" -mindepth 1 -delete
    git archive "$before" | tar -x -m -C "$copy" || { echo "version.sh: an earlier program needs the history of this repository" >&2; exit 1; }
    is=$(sed -n 's/^version = "\(.*\)"/\1/p' "$copy/Cargo.toml" | head -1)
    ;;
  *) echo "$usage" >&2; exit 2 ;;
esac
# Of the same version it would be the same to cargo, whatever is in it.
sed -i "0,/^version = \"$is\"/s//version = \"$as\"/" "$copy/Cargo.toml"
for crate in $(sed -n 's/^name = "\(fairlead.*\)"/\1/p' "$copy/Cargo.lock"); do
  sed -i "/^name = \"$crate\"/{n;s/version = \"$is\"/version = \"$as\"/}" "$copy/Cargo.lock"
done
[ ! -d .cargo ] || cp -a .cargo "$copy/"
[ ! -e "$folder/fairlead" ] || cp -a "$folder/fairlead" "$folder/fairlead.before"
echo "version.sh: building $as" >&2
# Optimised as this tree is: so dependencies are built once.
awk '/^\[/ { is = /^\[profile/ } is' Cargo.toml > "$copy/profiles.toml"
awk '/^\[/ { is = /^\[profile/ } !is' "$copy/Cargo.toml" > "$copy/Cargo.toml.new"
mv "$copy/Cargo.toml.new" "$copy/Cargo.toml"
link=()
[ "$profile" != release ] || link=(deploy/build/portable.sh)
# The selection of build.sh gives the dependencies the same features. Earlier trees may lack its test.
selection=(--package fairlead)
[ "$which $profile" != "later dev" ] || selection=(--workspace --bin fairlead --test tidy)
CARGO_TARGET_DIR=$target "${link[@]}" cargo build --config "$copy/profiles.toml" --profile "$profile" --locked "${selection[@]}" --manifest-path "$copy/Cargo.toml"
mkdir -p "$(dirname "$file")"
cp "$folder/fairlead" "$file"
[ "$which" = later ] || echo "$before" > "$file.is"
[ ! -e "$folder/fairlead.before" ] || mv "$folder/fairlead.before" "$folder/fairlead"
