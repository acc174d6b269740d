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

# A cluster that has the directory already keeps it.
- name: Check that the directory of secrets is not that of another inventory
  ansible.builtin.assert:
    quiet: true
    that: preflight_owners | length == 0 or (halfmoon_is_installed | bool and not preflight_takes_new_authority | default(false) | bool)
    fail_msg: >-
      {{ halfmoon_pki }} has the secrets of {{ preflight_owners | join(', ') }}. Give this inventory another halfmoon_pki.
      If the directory is a copy that you have made for it, delete the file `inventory` there.
  run_once: true
  vars:
    preflight_owners: "{{ halfmoon_pki | halfmoon_other_owners(halfmoon_inventory_files) }}"

# The hosts that are left out may have a cluster, which a new authority would not fit.
- name: Check that a run with only some hosts does not begin a cluster
  ansible.builtin.assert:
    quiet: true
    that: (halfmoon_pki ~ ('/ca.pem' if halfmoon_authentication | bool else '')) is exists
    fail_msg: >-
      {{ halfmoon_pki }} does not have the cluster's secrets. Name their directory with halfmoon_pki, or run the
      playbook without --limit.
  run_once: true
  when: ansible_limit is defined and groups.halfmoon | difference(ansible_play_hosts_all) | length > 0
