# Gives an engine the key with which secrets are encrypted. A new key would make all secrets unreadable. So
# one is made only if no engine has any, and that of an engine is never replaced. Hosts take their turns.
- name: Look for the key of secrets on this machine
  ansible.builtin.stat: {path: "{{ halfmoon_pki }}/secrets.key", get_checksum: false}
  register: secrets_key_kept
  delegate_to: localhost
  become: false

- name: Fetch or make the key of secrets
  when: not secrets_key_kept.stat.exists
  block:
    - name: Ask all engine hosts for their keys of secrets
      ansible.builtin.command:
        argv: [find, /etc, -maxdepth, "2", -path, /etc/halfmoon/*.secrets.key, -exec, cat, "{}", +]
      register: secrets_key_found
      changed_when: false
      no_log: true
      delegate_to: "{{ item }}"
      loop: "{{ halfmoon_groups.engine }}"

    - name: Refuse to choose among several keys of secrets
      ansible.builtin.assert:
        quiet: true
        that: secrets_key_found.results | map(attribute='stdout_lines') | flatten | unique | length <= 1
        fail_msg: >-
          The engines have different files /etc/halfmoon/*.secrets.key. Copy the right one to
          {{ halfmoon_pki }}/secrets.key, and delete the others.

    - name: Make the directory for the key of secrets
      ansible.builtin.file: {path: "{{ halfmoon_pki }}", state: directory, mode: "0700"}
      delegate_to: localhost
      become: false

    - name: Keep the key of secrets on this machine
      ansible.builtin.copy:
        dest: "{{ halfmoon_pki }}/secrets.key"
        content: |
          {{ secrets_key_found.results | map(attribute='stdout_lines') | flatten | first
          | default(lookup('ansible.builtin.password', '/dev/null', chars=['0123456789abcdef'], length=64)) }}
        force: false
        mode: "0600"
      no_log: true
      delegate_to: localhost
      become: false

- name: "Copy the key of secrets, unless there is one for the {{ node_name }}"
  ansible.builtin.copy:
    src: "{{ halfmoon_pki }}/secrets.key"
    dest: "/etc/halfmoon/{{ node_name }}.secrets.key"
    force: false
    owner: "halfmoon-{{ node_name }}"
    group: halfmoon
    mode: "0400"
  no_log: true

- name: "Read the key of secrets of the {{ node_name }}"
  ansible.builtin.slurp: {src: "/etc/halfmoon/{{ node_name }}.secrets.key"}
  register: secrets_key_installed
  no_log: true

- name: "Refuse to replace the key of secrets of the {{ node_name }}"
  ansible.builtin.assert:
    quiet: true
    that: secrets_key_installed.content | b64decode | trim == lookup('ansible.builtin.file', halfmoon_pki ~ '/secrets.key') | trim
    fail_msg: >-
      /etc/halfmoon/{{ node_name }}.secrets.key on {{ inventory_hostname }} differs from {{ halfmoon_pki }}/secrets.key.
      Secrets can only be read with the key that has encrypted them. Delete the wrong file, and run the playbook
      again. If you delete the file of an engine, restart that engine afterwards.
