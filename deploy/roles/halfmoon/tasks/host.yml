- name: Count the host's processors, and list its addresses and the settings of its nodes
  ansible.builtin.shell: |
    nproc
    echo "addresses $(hostname --all-ip-addresses)"
    ls /etc/halfmoon
    ls /etc/systemd/system/halfmoon@*.service.d/pinning.conf
    ls -d /var/lib/halfmoon/storage/identity /var/lib/etcd/halfmoon/member
    grep --quiet '^ETCD_DATA_DIR=/var/lib/etcd/halfmoon$' /etc/default/etcd || echo "other etcd $(systemctl is-active etcd)"
    grep --only-matching '^forward =' /etc/halfmoon/engine.toml || true
  register: halfmoon_found
  changed_when: false
  check_mode: false

- name: Refuse to touch an etcd that the playbooks have not installed
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} runs an etcd that is not Halfmoon's. To use it, set halfmoon_meta, and take the host out
      of the group etcd.
  any_errors_fatal: true
  when: "'etcd' in group_names and 'other etcd active' in halfmoon_found.stdout_lines"

- name: Remember the engines of the host
  ansible.builtin.set_fact:
    halfmoon_engines_installed: "{{ halfmoon_files }}"
    halfmoon_has_cluster: "{{ halfmoon_found.stdout_lines | select('search', '[.]toml$|^/var/lib/') | list | length > 0 }}"
    halfmoon_public_addresses: "{{ halfmoon_public_name | halfmoon_addresses_of | intersect(halfmoon_found.stdout_lines[1].split()) }}"
    halfmoon_has_forwarded: "{{ 'forward =' in halfmoon_found.stdout_lines }}"
    halfmoon_pinning_files: "{{ halfmoon_found.stdout_lines | select('search', '/pinning[.]conf$') | list }}"
    halfmoon_engines_here: >-
      {{ halfmoon_engines | halfmoon_engine_count(halfmoon_files | length, halfmoon_found.stdout_lines[0])
      if 'engine' in group_names else 0 }}
  vars:
    halfmoon_files: "{{ halfmoon_found.stdout_lines | select('match', 'engine[2-8]?[.]toml$') | map('splitext') | map('first') | list }}"

# The choice holds for the whole run, whatever that installs.
- name: Find the directory of secrets beside the inventory
  ansible.builtin.set_fact:
    halfmoon_pki_beside: >-
      {{ groups.halfmoon | map('extract', hostvars, 'halfmoon_pki_beside') | select('defined') | first
      | default(halfmoon_inventory_files | halfmoon_pki_beside(ansible_inventory_sources, halfmoon_is_installed | bool)) }}
