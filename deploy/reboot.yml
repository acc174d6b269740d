# Reboots the hosts, one after the other, as after an update of the kernel. A host goes down only while all
# nodes serve, so the cluster goes on meanwhile. `--limit` selects hosts.
- name: Check that the cluster can lose a host
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Check that all nodes serve
      ansible.builtin.include_role: {name: node, tasks_from: ready}
      # Nothing starts here, so nothing is waited for long.
      vars: {halfmoon_start_s: 10}
      when: not ansible_check_mode

- name: Reboot the hosts, one after the other
  hosts: halfmoon
  become: true
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Check the quorums
      ansible.builtin.include_role: {name: node, tasks_from: quorums}
      vars: {node_stopping: "{{ halfmoon_roles | union(halfmoon_engines_installed) + ['etcd'] | intersect(group_names) }}"}

    - name: Reboot the host
      ansible.builtin.reboot: {reboot_timeout: "{{ halfmoon_start_s }}"}

    - name: Wait until its nodes serve again
      ansible.builtin.include_role: {name: node, tasks_from: ready}
      when: not ansible_check_mode
