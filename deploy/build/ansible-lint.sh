#!/usr/bin/env bash
# Packs the collection as a user gets it, and holds it to ansible-lint's strictest profile; .ansible-lint lists the one skipped rule.
set -euo pipefail
cd "$(dirname "$0")/../ansible"
tools=$(../build/ansible.sh)
export PATH=$tools/bin:$PATH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export ANSIBLE_COLLECTIONS_PATH=$work ANSIBLE_HOME=$work/home
ansible-galaxy collection build --output-path "$work" . > /dev/null
ansible-galaxy collection install --offline -p "$work" "$work"/fairlead-fairlead-*.tar.gz > /dev/null
cp .ansible-lint "$work/ansible_collections/fairlead/fairlead/"
cd "$work/ansible_collections/fairlead/fairlead"
ansible-lint --offline --strict --nocolor "$@"
