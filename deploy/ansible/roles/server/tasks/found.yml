---
# The founders' authorities are made once, on one of them. Until all is done the folder says that a founding is on: a run that
# was broken off goes on from there.
- name: Create the bootstrap directory
  ansible.builtin.file:
    path: "{{ server_founding_dir }}"
    state: directory
    owner: root
    group: root
    mode: "0700"
  when: inventory_hostname == server_founding_host

- name: Record the initial members
  ansible.builtin.copy:
    content: "{{ server_founders }}\n"
    dest: "{{ server_founding_dir }}/founders"
    owner: root
    group: root
    mode: "0600"
  when: inventory_hostname == server_founding_host

- name: Remove incomplete CAs from an interrupted run
  ansible.builtin.file:
    path: "{{ server_founding_dir }}/made"
    state: absent
  when:
    - inventory_hostname == server_founding_host
    - not fairlead_host.founding.complete
    - server_living | length == 0

- name: Create the CAs and administrator credentials
  ansible.builtin.command:
    argv: [/usr/bin/fairlead, --server, "{{ fairlead_servers }}", cert, init, "{{ server_founding_dir }}/made"]
    creates: "{{ server_founding_dir }}/made/admin.yaml"
  when: inventory_hostname == server_founding_host

- name: Read the CAs
  ansible.builtin.slurp:
    src: "{{ server_founding_dir }}/made/ca/{{ item }}.pem"
  loop: [client, peer]
  delegate_to: "{{ server_founding_host }}"
  register: server_authorities
  no_log: true
  when: server_new and not server_found.certificates

- name: Create the server's directories
  ansible.builtin.file:
    path: "/var/lib/fairlead/server{{ item }}"
    state: directory
    owner: fairlead
    group: fairlead
    mode: "0700"
  loop: ["", /pki, /pki/ca]
  when: server_new and not server_found.certificates

- name: Install the CAs on the initial member
  ansible.builtin.copy:
    content: "{{ item.content | b64decode }}"
    dest: "/var/lib/fairlead/server/pki/ca/{{ item.item }}.pem"
    owner: fairlead
    group: fairlead
    mode: "0600"
  loop: "{{ server_authorities.results }}"
  loop_control:
    label: "{{ item.item | default('') }}"
  no_log: true
  when: server_new and not server_found.certificates
