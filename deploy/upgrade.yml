# Upgrades a cluster to the release of `halfmoon_package`, or takes it back to an earlier one. Nodes restart
# one after the other. If the new nodes cannot join the running ones, all nodes have to stop for a moment. That
# needs `-e upgrade_full_stop=true`.
- name: Check everything before anything changes
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_subset: [network]
  vars: {halfmoon_upgrade: true}
  roles: [halfmoon, preflight]
  tasks:
    - name: Ask the cluster for its nodes
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      environment: "{{ halfmoon_environment }}"
      register: upgrade_listed
      changed_when: false
      check_mode: false
      run_once: true

    - name: Refuse to stop nodes while others are down
      ansible.builtin.assert:
        quiet: true
        that: upgrade_not_up | length == 0 or (upgrade_despite_absent | default(false) | bool)
        fail_msg: >-
          Not all nodes are up: {{ upgrade_not_up | join(', ') }}. Start them first, or let the cluster forget them
          (`halfmoon node forget`). If they do not start with their present release, add
          `-e upgrade_despite_absent=true`. The cluster may then stand still while nodes restart.
      run_once: true
      vars:
        upgrade_not_up: "{{ upgrade_listed.stdout | from_json | halfmoon_not_up }}"

    - name: Copy the package
      ansible.builtin.include_role: {name: program, tasks_from: copy}
      when: not ansible_check_mode

    - name: Ask both packages which lane versions their nodes speak
      ansible.builtin.shell:
        cmd: >-
          dpkg-query --show --showformat='${Provides}' halfmoon && echo &&
          dpkg-deb --field '/var/cache/apt/archives/{{ halfmoon_package | basename }}' Provides
      register: upgrade_lanes
      changed_when: false
      when: not ansible_check_mode and halfmoon_installed != halfmoon_version

    # A new node can join if it speaks the cluster's lane version, and one that the other nodes speak.
    - name: Decide whether all nodes have to stop
      ansible.builtin.set_fact:
        halfmoon_full_stop: >-
          {{ upgrade_versions | length == 2 and (upgrade_versions[0] | intersect(upgrade_versions[1]) | length == 0
          or upgrade_active not in upgrade_versions[1]) }}
      vars:
        upgrade_versions: "{{ upgrade_lanes.stdout_lines | default([]) | map('split', ', ') }}"
        upgrade_active: "halfmoon-lanes-{{ (upgrade_listed.stdout | from_json).lane_version | default(0) }}"

    - name: Refuse to stop all nodes without being told
      ansible.builtin.assert:
        quiet: true
        that: not halfmoon_full_stop or (upgrade_full_stop | default(false) | bool)
        fail_msg: >-
          Nodes of {{ halfmoon_version }} cannot join this cluster, which uses lane version
          {{ (upgrade_listed.stdout | from_json).lane_version | default(0) }}. Nothing has changed. To upgrade with all
          nodes stopped for a moment, add `-e upgrade_full_stop=true`. A cluster cannot go back to a release that
          lacks its lane version.

    - name: Refuse to upgrade only some nodes, if they could not talk with the others
      ansible.builtin.assert:
        quiet: true
        that: not halfmoon_full_stop or groups.halfmoon | difference(ansible_play_hosts_all) | length == 0
        fail_msg: "Nodes of the two releases cannot talk with each other. Run the playbook without --limit."

- name: Stop the engines, if all nodes have to stop
  hosts: engine:&halfmoon
  become: true
  gather_facts: false
  tasks:
    - name: Stop the engines of the host
      ansible.builtin.systemd_service: {name: "halfmoon@{{ item }}", state: stopped}
      loop: "{{ halfmoon_engines_installed }}"
      when: halfmoon_full_stop

- name: Stop all other nodes, if all nodes have to stop
  hosts: halfmoon
  become: true
  gather_facts: false
  tasks:
    - name: Stop the nodes
      ansible.builtin.systemd_service: {name: "halfmoon@{{ item }}", state: stopped}
      loop: "{{ ['sequencer', 'storage'] | intersect(group_names) }}"
      when: halfmoon_full_stop

- name: Install the program
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, program, {role: credentials, when: halfmoon_authentication | bool}]

- name: Run the nodes
  ansible.builtin.import_playbook: nodes.yml
