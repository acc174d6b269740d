# Stops the cluster and removes the program. The data stays, and a later run of site.yml brings the cluster
# back as it was. With `-e delete_data=true`, the data is deleted, too.
- name: Check everything before anything changes
  hosts: halfmoon
  become: true
  gather_facts: false
  roles: [halfmoon]

- name: Stop the engines
  hosts: engine:&halfmoon
  become: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Stop the engines of the host
      ansible.builtin.systemd_service: {name: "halfmoon@{{ item }}", state: stopped, enabled: false}
      loop: "{{ halfmoon_engines_installed }}"

- name: Stop all other nodes
  hosts: halfmoon
  become: true
  gather_facts: false
  tasks:
    - name: Stop the nodes
      ansible.builtin.systemd_service: {name: "halfmoon@{{ item }}", state: stopped, enabled: false}
      loop: "{{ ['sequencer', 'storage'] | intersect(group_names) }}"

- name: Stop the metadata store
  hosts: etcd:&halfmoon
  become: true
  gather_facts: false
  tasks:
    - name: Stop etcd
      ansible.builtin.systemd_service: {name: etcd, state: stopped, enabled: false}

    - name: Let updates of the system restart etcd again
      ansible.builtin.file: {path: /etc/needrestart/conf.d/halfmoon-etcd.conf, state: absent}

    - name: Delete the metadata
      ansible.builtin.import_role: {name: program, tasks_from: delete}
      vars: {program_deleted: /var/lib/etcd/halfmoon}

- name: Remove the program
  hosts: halfmoon
  become: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Remove the program
      ansible.builtin.import_role: {name: program, tasks_from: remove}
