# Makes a cluster out of Debian hosts, as the inventory describes it. Run it again after each change of the
# inventory. Only the nodes for which something has changed restart, one after the other.
- name: Check everything before anything changes
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_subset: [network]
  roles: [halfmoon, preflight]

- name: Install the program
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, program, {role: credentials, when: halfmoon_authentication | bool}]

- name: Run the metadata store
  hosts: etcd:&halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon, etcd]

- name: Give new settings to the metadata store, one member after the other
  hosts: etcd:&halfmoon
  become: true
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Restart etcd if its settings have changed
      ansible.builtin.include_role: {name: etcd, tasks_from: restart}
      when: etcd_outdated.stat.exists and not ansible_check_mode

# This play restores data only if `backup_source` is set, as restore.yml requires.
- name: Restore the data of a backup
  hosts: storage:&halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Restore the data of the storage node
      when: backup_source is defined and inventory_hostname in halfmoon_founders and not ansible_check_mode
      block:
        - name: Make the directory for the data of all nodes
          ansible.builtin.file: {path: /var/lib/halfmoon, state: directory, mode: "0755"}

        - name: Make the directory of the storage node
          ansible.builtin.file:
            {path: /var/lib/halfmoon/storage, state: directory, owner: halfmoon-storage, group: halfmoon, mode: "0700"}

        # By this file, restore.yml tells its own interrupted run from another cluster.
        - name: Note which backup is restored
          ansible.builtin.copy: {dest: /var/lib/halfmoon/restored-from, content: "{{ backup_source }}", mode: "0600"}

        - name: Fill the directory from the backup
          ansible.builtin.include_role: {name: backup, tasks_from: run}
          vars:
            backup_arguments: "{{ restore_arguments + (['--paused'] if restore_paused | bool else []) }}"
            restore_arguments:
              - restore
              - "{{ backup_source }}"
              - "--node={{ halfmoon_numbers.storage }}"
              - --data-dir=/var/lib/halfmoon/storage
              - "--members={{ halfmoon_founders | map('extract', hostvars, 'host_id') | join(',') }}"

        - name: Remember what is restored
          ansible.builtin.set_fact: {restore_done: "{{ backup_ran.stdout | from_json }}"}

        # Root has filled the directory, because the user of the node may not be able to read the backup.
        - name: Make the storage node the owner of its files
          ansible.builtin.file:
            {path: /var/lib/halfmoon/storage, owner: halfmoon-storage, group: halfmoon, recurse: true, follow: false}

- name: Found the cluster
  hosts: storage:&halfmoon
  become: true
  run_once: true
  any_errors_fatal: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Found the cluster, unless there is one
      ansible.builtin.command:
        argv:
          - /usr/bin/halfmoon
          - found
          - --json
          - "--meta={{ halfmoon_meta }}"
          - "--members={{ halfmoon_founders | map('extract', hostvars, 'host_id') | join(',') }}"
          # With authentication, no option is needed here. But an argument must not be empty, so
          # `--durability=flush` fills the place. It only repeats the default.
          - "{{ '--durability=flush' if halfmoon_authentication | bool else '--without-authentication' }}"
      register: founded
      changed_when: founded.rc == 0 and (founded.stdout | from_json).founded
      # A cluster that exists may have other members, if they are in the inventory: it is about to get more.
      failed_when: founded.rc != 0 and (founded_members | length == 0 or founded_members | difference(founded_hosts) | length > 0)
      vars:
        founded_members: "{{ founded.stderr | regex_findall('with the storage nodes .([0-9, ]+)') | join | regex_findall('[0-9]+') }}"
        founded_hosts: "{{ halfmoon_groups.storage | map('extract', hostvars, 'host_id') | map('string') | list }}"
      when: not ansible_check_mode

- name: Run the nodes
  ansible.builtin.import_playbook: nodes.yml

- name: Add members, if the inventory asks for more
  hosts: storage:&halfmoon
  become: true
  run_once: true
  any_errors_fatal: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Make members of spares
      when: not ansible_check_mode
      block:
        - name: Ask the cluster for its members
          ansible.builtin.command:
            argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
          register: members_listed
          changed_when: false

        - name: Add a member, and wait until it has copied all of the state
          ansible.builtin.command:
            argv: [/usr/bin/halfmoon, node, add, "{{ item }}", --json, "--meta={{ halfmoon_meta }}"]
          changed_when: true
          loop: "{{ members_listed.stdout | default('{}') | from_json | halfmoon_to_add(members_ids, halfmoon_members | int) }}"
          vars:
            members_ids: "{{ halfmoon_groups.storage | map('extract', hostvars, 'host_id') | map('int') | list }}"

- name: Finish the cluster
  ansible.builtin.import_playbook: finish.yml
