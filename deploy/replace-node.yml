# Replaces a host that is gone for good by a new one. First, put the new host into the inventory in the place
# of the lost one, also in the groups. The new host needs another name, address and host_id. Replace one host
# at a time.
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

- name: Replace the member of the metadata store
  hosts: etcd:&halfmoon
  become: true
  environment: "{{ halfmoon_environment }}"
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Replace the lost member of etcd
      ansible.builtin.include_role: {name: etcd, tasks_from: replace}

- name: Start new storage nodes as spares
  hosts: storage:&halfmoon
  become: true
  environment: "{{ halfmoon_environment }}"
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Ask the cluster for its members
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: replace_listed
      changed_when: false
      run_once: true

    - name: Start the storage node
      ansible.builtin.include_role: {name: node}
      vars: {node_role: storage}
      when: host_id | int not in (replace_listed.stdout | from_json).members

- name: Replace the lost storage nodes by the spares
  hosts: storage:&halfmoon
  become: true
  run_once: true
  any_errors_fatal: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Replace a storage node, and wait until the new one has copied all of the state
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, replace, "{{ item.0 }}", "{{ item.1 }}", --json, "--meta={{ halfmoon_meta }}"]
      register: replaced
      changed_when: true
      # The cluster may have replaced the node by itself meanwhile.
      failed_when: replaced.rc != 0 and 'is a member already' not in replaced.stderr
      # Pairs each member that has no host any more with a host that is not a member yet.
      loop: "{{ replace_members | difference(replace_hosts) | zip(replace_hosts | difference(replace_members)) }}"
      vars:
        replace_members: "{{ (replace_listed.stdout | from_json).members }}"
        replace_hosts: "{{ halfmoon_groups.storage | map('extract', hostvars, 'host_id') | map('int') }}"

- name: Run the other nodes of the new hosts, and tell all nodes of the metadata store's new member
  ansible.builtin.import_playbook: nodes.yml

- name: Forget the nodes that are gone
  hosts: storage:&halfmoon
  become: true
  run_once: true
  any_errors_fatal: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Ask the cluster for its nodes
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: replace_listed
      changed_when: false

    - name: Forget a node
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, forget, "{{ item }}", "--meta={{ halfmoon_meta }}"]
      changed_when: true
      loop: "{{ replace_listed.stdout | from_json | halfmoon_without_host(replace_ids) }}"
      vars:
        replace_ids: "{{ groups.halfmoon | map('extract', hostvars, 'host_id') | map('int') }}"

- name: Finish the cluster
  ansible.builtin.import_playbook: finish.yml
