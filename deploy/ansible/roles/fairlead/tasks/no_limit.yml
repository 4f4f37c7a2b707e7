---
# For procedures that would split the cluster, or lock hosts out, if they ran on only some of fairlead_required_hosts.
- name: Check that --limit excludes no host
  ansible.builtin.assert:
    that: fairlead_required_hosts | difference(ansible_play_hosts_all) | length == 0
    fail_msg: >-
      --limit excludes {{ fairlead_required_hosts | difference(ansible_play_hosts_all) | sort | join(', ') }}. Run without it, and
      delete hosts that are gone from the inventory
    quiet: true
  run_once: true
