# The settings come back from the inventory. So the node must have no others.
- name: Try to write the settings
  ansible.builtin.include_role: {name: node, tasks_from: settings, apply: {check_mode: true}}
  vars:
    node_name: "{{ bench_name }}"
    node_role: "{{ bench_name | halfmoon_role }}"

- name: Check that this would change nothing
  ansible.builtin.assert:
    that: node_settings is not changed
    fail_msg: "The {{ bench_name }} of {{ inventory_hostname }} has other settings than the inventory. Run site.yml first."
    quiet: true

- name: Remember the node
  ansible.builtin.set_fact:
    bench_own_nodes: "{{ bench_own_nodes | default([]) + [{'host': inventory_hostname, 'name': bench_name}] }}"
