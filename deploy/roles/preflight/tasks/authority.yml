# Without this check, a playbook would make a new authority, and lock everybody out of the running cluster.
- name: Read which authorities the host trusts
  ansible.builtin.command:
    argv: [cat, "/etc/halfmoon/tls/{{ halfmoon_holders | first }}/ca.pem"]
  register: preflight_trusted
  changed_when: false
  # The file is not there yet on a new host.
  failed_when: false
  check_mode: false
  when: halfmoon_holders | length > 0

- name: Check that this machine has the authority of the cluster
  ansible.builtin.assert:
    quiet: true
    that: preflight_own | intersect(preflight_trusted.stdout | halfmoon_certificates) | length > 0
    fail_msg: >-
      {{ inventory_hostname }} trusts an authority that {{ halfmoon_pki }} does not have. Get that directory from
      whoever has installed the cluster, or name it with halfmoon_pki. If it is lost, run replace-authority.yml.
  when: preflight_trusted.rc | default(1) == 0 and not preflight_takes_new_authority | default(false) | bool
  vars:
    preflight_file: "{{ halfmoon_pki }}/ca.pem"
    preflight_own: "{{ (lookup('ansible.builtin.file', preflight_file) if preflight_file is exists else '') | halfmoon_certificates }}"
