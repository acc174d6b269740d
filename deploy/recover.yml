# Brings a cluster back whose etcd is lost, or most of whose members are lost or old. First, put a new host into
# the inventory in the place of each that is gone, as for replace-node.yml. If data may be lost, the playbook
# says so, and stops. To go on, add `-e recover_accept_loss=true`. It deletes no directory.
- name: Check everything before anything changes
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_subset: [network]
  vars: {halfmoon_needed_hosts: "{{ groups.halfmoon }}"}
  roles: [halfmoon, preflight]

- name: Install the program
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, program, {role: credentials, when: halfmoon_authentication | bool}]

- name: Make a new metadata store, unless the old one works
  hosts: etcd:&halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Recover etcd
      ansible.builtin.include_role: {name: etcd, tasks_from: recover}

- name: Recover the cluster from its storage nodes
  hosts: halfmoon
  become: true
  environment: "{{ halfmoon_environment }}"
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Read which cluster the storage node belongs to
      ansible.builtin.command: grep ^cluster /var/lib/halfmoon/storage/identity
      register: recover_identity
      changed_when: false
      # A new host has no such file.
      failed_when: false

    - name: Let the storage node report
      when: recover_identity.rc == 0 and 'storage' in group_names
      block:
        - name: Tell it where etcd is
          ansible.builtin.include_role: {name: node, tasks_from: settings}
          vars: {node_role: storage}

        # It reports at each start, even if it cannot serve.
        - name: Start it
          ansible.builtin.systemd_service:
            name: halfmoon@storage
            state: "{{ 'restarted' if node_settings.changed else 'started' }}"
            no_block: true

    - name: Run `halfmoon recover`
      ansible.builtin.command:
        argv: >-
          {{ ['/usr/bin/halfmoon', 'recover', '--meta=' ~ halfmoon_meta]
          + (['--accept-loss'] if recover_accept_loss | bool else []) + (['--paused'] if recover_paused | bool else []) }}
      register: recovered
      changed_when: "'next:' in recovered.stdout"
      # The next tasks show the result.
      failed_when: false
      run_once: true

    - name: Say what it has found
      ansible.builtin.debug: {var: recovered.stdout_lines}
      run_once: true

    - name: Stop unless the cluster can go on
      ansible.builtin.assert:
        quiet: true
        that: recovered.rc == 0
        fail_msg: "{{ recovered.stderr | replace('--accept-loss', '-e recover_accept_loss=true') }}"
      run_once: true

    - name: Restart the sequencer and the engines
      ansible.builtin.command: systemctl try-restart --no-block halfmoon@sequencer halfmoon@engine*  # noqa: command-instead-of-module
      changed_when: true
      when: "'next:' in recovered.stdout"

    - name: Ask the cluster for its members
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: recover_listed
      changed_when: false
      run_once: true

    # Its host gets a new member, with an empty directory.
    - name: Set a directory aside that the new cluster has left out
      when:
        - recover_identity.rc == 0 and 'storage' in group_names
        - recover_identity.stdout.split() | last != recovered.stdout | regex_findall('[0-9a-f]{32}') | last
        - host_id | int not in (recover_listed.stdout | from_json).members
      block:
        - name: Stop the storage node
          ansible.builtin.systemd_service: {name: halfmoon@storage, state: stopped}

        # The directory itself may be a mount point.
        - name: Move its files
          ansible.builtin.shell: |
            set -e
            cd /var/lib/halfmoon/storage
            aside=left-out-{{ recover_identity.stdout.split() | last }}
            mkdir --parents "$aside"
            find . -mindepth 1 -maxdepth 1 ! -name 'left-out-*' ! -name identity -exec mv --target-directory "$aside" {} +
            mv identity "$aside"
          changed_when: true

- name: Replace a member whose host is gone
  ansible.builtin.import_playbook: replace-node.yml
  when: >-
    (recover_listed.stdout | from_json).members
    | difference(halfmoon_groups.storage | map('extract', hostvars, 'host_id') | map('int')) | length > 0

- name: Run all nodes, and add the members that are missing
  ansible.builtin.import_playbook: site.yml
