# A play names the role of the node. For a further engine, it also gives the node's name.
node_name: "{{ node_role }}"

# The settings of the node: those of the inventory, and those that bench.yml tries out.
node_variant: {}
node_own: "{{ halfmoon_settings | combine(halfmoon_role_settings[node_role] | default({}), node_variant) }}"

# Whether the playbooks give the node a key for secrets.
node_has_secrets_key: "{{ node_role == 'engine' and halfmoon_keeps_secrets_key | bool }}"

# The names of the host for the setting `allowed_hosts`. Addresses and names without a dot need not be named.
node_host_names: >-
  {{ ([inventory_hostname, halfmoon_public_name] + halfmoon_names) | select('match', '[\w.-]+[.][\w-]*[a-zA-Z][\w-]*$')
  | unique | list }}

# Whether the node pins its main thread, and the file that lets its service do so.
node_is_pinned: "{{ 'processor' in node_own }}"
node_pinning_file: "/etc/systemd/system/halfmoon@{{ node_name }}.service.d/pinning.conf"

# How often a playbook looks whether the cluster can do without a node. Another one may still be catching up.
node_quorum_tries: "{{ [halfmoon_start_s | int, 60] | min }}"
