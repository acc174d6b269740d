# By this file, the playbooks keep the directory from another inventory. Its paths are relative, so that the
# directory and the inventory can move together.
- name: Note whose directory of secrets this is
  ansible.builtin.copy:
    dest: "{{ halfmoon_pki }}/inventory"
    content: "{{ halfmoon_inventory_files | map('realpath') | map('relpath', halfmoon_pki | realpath) | join('\n') }}\n"
    mode: "0644"
  when: halfmoon_pki is exists and not halfmoon_pki | halfmoon_other_owners(halfmoon_inventory_files)
  delegate_to: localhost
  become: false
  run_once: true
