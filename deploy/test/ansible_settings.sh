#!/usr/bin/env bash
# Renders the roles' settings for an IPv4 and an IPv6 inventory and checks the addresses in them. Connects to no host.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
tools=$("$here/../build/ansible.sh")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for prefix in 192.0.2. 2001:db8::; do
  cat > "$work/inventory.ini" << INVENTORY
[servers]
n1 ansible_host=${prefix}1
n2 ansible_host=n2.example fairlead_address=${prefix}2
INVENTORY
  ANSIBLE_HOME=$work "$tools/bin/ansible-playbook" --inventory "$work/inventory.ini" --extra-vars "prefix=$prefix" \
    "$here/ansible_settings.yml" < /dev/null > "$work/log" 2>&1 || { cat "$work/log" >&2; exit 1; }
done
echo "checked the settings of an IPv4 and an IPv6 inventory"
