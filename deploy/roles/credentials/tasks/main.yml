# Certificates and tokens are made where Ansible runs. A host gets its own certificates, and only hashes of
# tokens.
- name: Make the authority, and the certificate and tokens for clients
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Make the authority of the cluster
      ansible.builtin.command:
        argv: ["{{ halfmoon_command }}", cert, new, "{{ halfmoon_pki }}", "--cluster={{ halfmoon_cluster }}", --json]
      register: credentials_made
      changed_when: (credentials_made.stdout | from_json).made

    - name: Claim its directory
      ansible.builtin.import_role: {name: halfmoon, tasks_from: claim}

    - name: Make a certificate for the administrator
      ansible.builtin.command:
        argv: ["{{ halfmoon_command }}", cert, issue, "{{ halfmoon_pki }}", admin, --json]
      register: credentials_made
      changed_when: (credentials_made.stdout | from_json).made

    - name: Make tokens
      ansible.builtin.shell:
        cmd: >-
          umask 077 &&
          token=$('{{ halfmoon_command }}' token add '{{ item.key }}' --rights '{{ item.value | join(',') }}'
          --tokens '{{ halfmoon_pki }}/tokens') &&
          echo "$token" > '{{ halfmoon_pki }}/{{ item.key }}.token'
        creates: "{{ halfmoon_pki }}/{{ item.key }}.token"
      loop: "{{ halfmoon_tokens | dict2items }}"
      loop_control: {label: "{{ item.key }}"}

    - name: Let the tokens follow the inventory
      ansible.builtin.import_tasks: rights.yml

- name: Make a certificate for each node of the host
  ansible.builtin.command:
    argv:
      - "{{ halfmoon_command }}"
      - cert
      - issue
      - "{{ halfmoon_pki }}"
      - "{{ item | halfmoon_holder(host_id) }}"
      - "--host={{ ([address, inventory_hostname] + credentials_names) | unique | join(',') }}"
      - --json
  vars:
    credentials_names: >-
      {{ halfmoon_names + [halfmoon_public_name] if item is match('engine')
      else [halfmoon_public_name] if item != 'etcd' and halfmoon_listens_everywhere | bool else [] }}
  loop: "{{ halfmoon_holders }}"
  register: credentials_made
  changed_when: (credentials_made.stdout | from_json).made
  delegate_to: localhost
  become: false

- name: Copy certificates and the hashes of tokens
  when: not ansible_check_mode
  # A private key must not be shown.
  diff: false
  block:
    - name: Make a directory for certificates
      ansible.builtin.file: {path: /etc/halfmoon/tls, state: directory, mode: "0755"}

    - name: Copy the certificates of nodes
      ansible.builtin.copy:
        src: "{{ halfmoon_pki }}/{{ item | halfmoon_holder(host_id) }}/"
        dest: "/etc/halfmoon/tls/{{ item }}"
        owner: "halfmoon-{{ item }}"
        group: halfmoon
        mode: "0600"
        directory_mode: "0700"
      loop: "{{ halfmoon_nodes }}"

    - name: Copy the hashes of tokens
      ansible.builtin.copy:
        src: "{{ halfmoon_pki }}/tokens"
        dest: /etc/halfmoon/tokens
        owner: root
        group: halfmoon
        mode: "0640"
