# Makes an authority that follows a lost one. These tasks can be repeated: they keep an authority that this
# machine has.
- name: Check that there is an authority to replace
  ansible.builtin.assert:
    quiet: true
    that: [halfmoon_authentication | bool, preflight_trusted.rc | default(0) == 0, not ansible_check_mode]
    fail_msg: >-
      This playbook needs certificates on all hosts of the inventory, and has no check mode. Add new hosts
      afterwards, with site.yml.

- name: Make the new authority on this machine
  run_once: true
  block:
    - name: Read the hashes of tokens
      ansible.builtin.slurp: {src: /etc/halfmoon/tokens}
      register: credentials_hashes

    - name: Make the new authority
      ansible.builtin.command:
        argv: ["{{ halfmoon_command }}", cert, new, "{{ halfmoon_pki }}", "--cluster={{ halfmoon_cluster }}", --json]
      register: credentials_made
      changed_when: (credentials_made.stdout | from_json).made
      delegate_to: localhost
      become: false

    # The files with the tokens of `halfmoon_tokens` are lost, too. New tokens will take their names.
    - name: Keep the old tokens valid, under names with the date
      ansible.builtin.copy:
        content: "{{ credentials_hashes.content | b64decode | regex_replace(credentials_names, credentials_dated) }}"
        dest: "{{ halfmoon_pki }}/tokens"
        mode: "0600"
        force: false
      delegate_to: localhost
      become: false
      vars:
        credentials_names: '(?m)^({{ halfmoon_tokens | map("regex_escape") | join("|") }})(?=\s)'
        credentials_dated: '\1-before-{{ "%Y%m%d-%H%M%S" | strftime }}'

    # The first certificate is the one with which `halfmoon cert issue` signs.
    - name: Add the old authority to the new one
      ansible.builtin.copy:
        content: "{{ (lookup('ansible.builtin.file', halfmoon_pki ~ '/ca.pem') ~ preflight_trusted.stdout) | halfmoon_certificates | unique | join }}"
        dest: "{{ halfmoon_pki }}/ca.pem"
        mode: "0644"
      delegate_to: localhost
      become: false

- name: Let the host trust both authorities
  ansible.builtin.copy:
    src: "{{ halfmoon_pki }}/ca.pem"
    dest: "/etc/halfmoon/tls/{{ item }}/ca.pem"
    owner: "{{ 'etcd' if item == 'etcd' else 'halfmoon-' ~ item }}"
    mode: "0600"
  loop: "{{ halfmoon_holders }}"
