#!/usr/bin/env bash
# Builds the program, an earlier one, a build with broken behaviours, and the harness; runs every scenario, and looks for mutants.
# Usage: jepsen.sh PROFILE short|full    PROFILE: quick, release, or dev (what the tests use: sooner built, slower). SEED overrides
# the seed, STORE the folder of the runs.
set -euo pipefail
cd "$(dirname "$0")/../.."
profile=$1 form=$2
target=${CARGO_TARGET_DIR:-target} store=${STORE:-store} seed=${SEED:-$(date +%s)}
folder=$profile
[ "$profile" != dev ] || folder=debug
kubectl=$(deploy/build/kubectl.sh)/1.34/kubectl
# The broken build first: its file is replaced by the sound one's.
deploy/build/build.sh dev --features fairlead/mutants
mkdir -p "$target/mutants"
cp "$target/debug/fairlead" "$target/mutants/fairlead"
deploy/build/build.sh "$profile" --package fairlead-jepsen --bins
program=$target/$folder/fairlead harness=$target/$folder/fairlead-jepsen earlier=$target/$folder/earlier.bin
deploy/build/version.sh earlier "$profile" "$earlier"
releases=$(awk '$1 ~ /^[0-9]+\./ && $2 != "-" {print $1 "=" $2}' cli/tests/compatibility/releases.txt)
for release in $releases; do deploy/build/version.sh earlier "$profile" "$target/$folder/${release%=*}.bin" "${release#*=}"; done
upgrade_from_release() {
  for release in $releases; do
    "$harness" run upgrade procedures --fairlead "$program" --earlier "$target/$folder/${release%=*}.bin" --kubectl "$kubectl" \
      --seconds "$1" --seed "$seed" --store "$store/from-${release%=*}"
  done
}
# Points at which a server dies by itself are in builds with debug assertions only.
crash() { "$harness" run crash --fairlead "$target/mutants/fairlead" --seconds "$1" --seed "$seed" --store "$store"; }
if [ "$form" = full ]; then
  # Optimised, twice as many: about an hour on two cores. Only with debug assertions can a program simulate.
  checked=()
  for crate in proto server server-machine server-dns; do checked+=(--config "profile.bench.package.fairlead-$crate.debug-assertions=true"); done
  SEED=$seed SIMULATIONS=${SIMULATIONS:-2000} deploy/build/portable.sh cargo test --profile bench "${checked[@]}" --locked --package fairlead-jepsen --lib simulation -- --nocapture
  crash 300
  upgrade_from_release 300
  # Without names, this runs every scenario except "crash" and "all".
  "$harness" run --fairlead "$program" --earlier "$earlier" --kubectl "$kubectl" --seconds 300 --seed "$seed" --store "$store"
  "$harness" run all --fairlead "$program" --earlier "$earlier" --kubectl "$kubectl" --seconds 1200 --seed "$seed" --store "$store"
  "$harness" mutants --fairlead "$target/mutants/fairlead" --seconds 60 --seed "$seed" --store "$store/mutants"
else
  crash 20
  upgrade_from_release 16
  # Not "disk": it damages members' files, and what it finds needs hours to be rare.
  "$harness" run kill pause partition one-way loss clock power behind replace members upgrade clients agents five \
    pools owners silence distance bandwidth mtu moves hang ranges --fairlead "$program" --earlier "$earlier" --kubectl "$kubectl" --seconds 16 --seed "$seed" --store "$store"
  "$harness" mutants --count 3 --fairlead "$target/mutants/fairlead" --seconds 20 --seed "$seed" --store "$store/mutants"
fi
