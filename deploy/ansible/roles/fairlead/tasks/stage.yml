---
# Beside what is installed: nothing that runs changes.
- name: Create the staging directory
  ansible.builtin.file:
    path: "{{ fairlead_staging }}"
    state: directory
    owner: root
    group: root
    mode: "0755"
  when: fairlead_file != ''

- name: Upload the Fairlead package or binary
  ansible.builtin.copy:
    src: "{{ fairlead_file }}"
    dest: "{{ fairlead_staged }}"
    owner: root
    group: root
    mode: "{{ '0644' if fairlead_staged.endswith('.deb') else '0755' }}"
  when: fairlead_file != ''

- name: Refresh Fairlead host facts
  fairlead.fairlead.host_info:
    staged: "{{ fairlead_staged }}"
  register: fairlead_host
