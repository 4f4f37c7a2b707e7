---
prereq_modules_usual: [nf_conntrack, nf_conntrack_netlink, nf_tables, nft_chain_nat]
prereq_modules_ipvs: [ip_tables, ip6_tables, ip_vs, ip_vs_rr, ip_vs_wrr, ip_vs_lc, ip_vs_wlc, ip_vs_sh, ip_vs_mh, ip_set_hash_ip,
                      ip_set_hash_ipport, ip_set_hash_ipportip, ip_set_hash_ipportnet, xt_set, xt_ipvs, xt_addrtype,
                      xt_connmark, dummy]
prereq_settings: >-
  {{ {'net.ipv4.ip_forward': 1}
     | combine({'net.netfilter.nf_conntrack_max': prereq_conntrack_max | int, 'net.netfilter.nf_conntrack_buckets': prereq_conntrack_max | int // 4}
               if prereq_conntrack_max | int > 0 else {})
     | combine(prereq_sysctl) }}
# A container has its host's modules and sees some settings only.
prereq_container: >-
  {{ ansible_facts['virtualization_role'] | default('') == 'guest'
     and ansible_facts['virtualization_type'] | default('') in ['systemd-nspawn', 'lxc', 'docker', 'podman', 'container', 'containerd'] }}
# Whole or not at all.
prereq_keep: sysctl --ignore "$@" > /etc/fairlead/sysctl.before.new; mv /etc/fairlead/sysctl.before.new /etc/fairlead/sysctl.before
