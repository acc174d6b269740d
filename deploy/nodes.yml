# Starts the nodes, and restarts those whose program or settings have changed. Only one node is down at a
# time, so the cluster goes on meanwhile. In each role, the stopped nodes come first: the cluster needs them
# before it can do without another one.
- name: Find the nodes that do not run
  hosts: storage:sequencer:engine:&halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Ask systemd
      ansible.builtin.command:  # noqa: command-instead-of-module
        argv: "{{ ['systemctl', 'is-active'] + halfmoon_nodes | map('regex_replace', '^', 'halfmoon@') | list }}"
      register: nodes_active
      changed_when: false
      # The command fails if no node runs.
      failed_when: false
      check_mode: false

    - name: Remember the stopped nodes
      ansible.builtin.set_fact:
        nodes_stopped: "{{ halfmoon_nodes | zip(nodes_active.stdout_lines) | rejectattr('1', 'eq', 'active') | map('first') | list }}"

    - name: Let their hosts come first
      ansible.builtin.group_by: {key: "halfmoon_stopped_{{ item | halfmoon_role }}"}
      loop: "{{ nodes_stopped }}"
      changed_when: false

- name: Run the storage nodes, one after the other
  hosts: "{{ groups.halfmoon_stopped_storage | default([]) + ['storage', '&halfmoon'] }}"
  become: true
  environment: "{{ halfmoon_environment }}"
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, {role: node, node_role: storage}]

- name: Find out which sequencer is active
  hosts: sequencer:&halfmoon
  become: true
  environment: "{{ halfmoon_environment }}"
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Ask the cluster
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: nodes_listed
      changed_when: false
      run_once: true
      when: not ansible_check_mode

    - name: Remember whether the sequencer of this host is active
      ansible.builtin.set_fact:
        halfmoon_is_active: >-
          {{ not ansible_check_mode and 'sequencer' not in nodes_stopped
          and (nodes_listed.stdout | from_json).in_charge | default(0, true) | int == halfmoon_numbers.sequencer | int }}

- name: Run the standby sequencers, one after the other
  hosts: "{{ groups.halfmoon_stopped_sequencer | default([]) + ['sequencer', '&halfmoon'] }}"
  become: true
  environment: "{{ halfmoon_environment }}"
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, {role: node, node_role: sequencer, when: not halfmoon_is_active}]

# The active sequencer restarts last. So another one takes over only once.
- name: Run the active sequencer
  hosts: sequencer:&halfmoon
  become: true
  environment: "{{ halfmoon_environment }}"
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, {role: node, node_role: sequencer, when: halfmoon_is_active}]

- name: Run the engines, one after the other
  hosts: "{{ groups.halfmoon_stopped_engine | default([]) + ['engine', '&halfmoon'] }}"
  become: true
  environment: "{{ halfmoon_environment }}"
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Run the engines of the host
      ansible.builtin.include_role: {name: node}
      vars: {node_role: engine}
      loop: "{{ halfmoon_engine_names | select('in', nodes_stopped) | list + halfmoon_engine_names | reject('in', nodes_stopped) | list }}"
      loop_control: {loop_var: node_name}

    - name: Remove the engines that the host is no longer to have
      ansible.builtin.include_role: {name: node, tasks_from: remove}
      loop: "{{ halfmoon_engines_installed | difference(halfmoon_engine_names) }}"
      loop_control: {loop_var: node_name}
