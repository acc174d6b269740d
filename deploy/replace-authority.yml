# Replaces the cluster's authority, after the directory `halfmoon_pki` was lost. No node restarts, and the
# tokens of callers stay valid. But callers need the new ca.pem. To give it to them in time, run this with
# `--tags trust` first: ca.pem then has both authorities, and the nodes keep their certificates.
- name: Make a new authority
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_subset: [network]
  tags: [trust]
  vars: {preflight_takes_new_authority: true, halfmoon_needed_hosts: "{{ groups.halfmoon }}"}
  roles: [halfmoon, preflight]
  tasks:
    - name: Make the new authority, and let the hosts trust it beside the old one
      ansible.builtin.import_role: {name: credentials, tasks_from: successor}

- name: Let etcd trust both authorities, one member after the other
  hosts: etcd:&halfmoon
  become: true
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  tags: [trust]
  roles: [halfmoon]
  tasks:
    # etcd reads its authorities only when it starts.
    - name: Restart etcd
      ansible.builtin.import_role: {name: etcd, tasks_from: restart}

- name: Give all nodes certificates of the new authority
  ansible.builtin.import_playbook: rotate-certs.yml

- name: Let the nodes trust only the new authority
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Remove the old authority from this machine
      ansible.builtin.copy:
        content: "{{ lookup('ansible.builtin.file', halfmoon_pki ~ '/ca.pem') | halfmoon_certificates | first }}"
        dest: "{{ halfmoon_pki }}/ca.pem"
        mode: "0644"
      run_once: true
      delegate_to: localhost
      become: false

    - name: Remove it from the hosts
      ansible.builtin.import_role: {name: credentials}

- name: Let etcd trust only the new authority, one member after the other
  hosts: etcd:&halfmoon
  become: true
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Copy the authority
      ansible.builtin.import_role: {name: etcd, tasks_from: certificate}

    - name: Restart etcd
      ansible.builtin.import_role: {name: etcd, tasks_from: restart}

- name: Write the files for commands and for Prometheus
  hosts: halfmoon
  gather_facts: false
  roles: [halfmoon, access]
