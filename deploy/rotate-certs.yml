# Replaces the certificates of all nodes, of the metadata store and of the administrator by new ones. No node
# restarts. site.yml also replaces certificates, but only in the last third of their lifetime.
- name: Replace the certificates of nodes
  hosts: halfmoon
  become: true
  any_errors_fatal: true
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Check the authority
      ansible.builtin.import_role: {name: preflight, tasks_from: authority}

    # Certificates are made and kept on the machine where Ansible runs. `halfmoon cert issue` keeps a
    # certificate that needs no renewal, so the old ones are removed there first.
    - name: Remove the administrator's certificate from this machine
      ansible.builtin.file: {path: "{{ halfmoon_pki }}/admin", state: absent}
      run_once: true
      delegate_to: localhost
      become: false

    - name: Remove the host's certificates from this machine
      ansible.builtin.file: {path: "{{ halfmoon_pki }}/{{ item | halfmoon_holder(host_id) }}", state: absent}
      loop: "{{ halfmoon_holders }}"
      delegate_to: localhost
      become: false

    - name: Make new certificates, and copy them
      ansible.builtin.include_role: {name: credentials}

    # The command prints two serial numbers: that of the certificate file, and that of the certificate that
    # the node presents.
    - name: Wait until the nodes use the new certificates
      ansible.builtin.shell:
        executable: /bin/bash
        cmd: >-
          set -o pipefail &&
          openssl x509 -noout -serial -in '/etc/halfmoon/tls/{{ item.key }}/cert.pem' &&
          openssl s_client -connect '{{ halfmoon_host }}:{{ item.value }}' < /dev/null 2> /dev/null
          | openssl x509 -noout -serial
      loop: "{{ halfmoon_http_ports | dict2items | selectattr('key', 'in', halfmoon_nodes) }}"
      loop_control: {label: "{{ item.key }}"}
      register: rotate_serials
      until: rotate_serials.stdout_lines | length == 2 and rotate_serials.stdout_lines | unique | length == 1
      retries: 30
      delay: 1
      changed_when: false
      when: not ansible_check_mode

- name: Replace the certificates of the metadata store, one member after the other
  hosts: etcd:&halfmoon
  become: true
  serial: 1
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Copy the certificate
      ansible.builtin.include_role: {name: etcd, tasks_from: certificate}
      when: not ansible_check_mode

    - name: Wait until etcd answers with the new certificate
      ansible.builtin.include_role: {name: etcd, tasks_from: healthy}
      when: not ansible_check_mode
