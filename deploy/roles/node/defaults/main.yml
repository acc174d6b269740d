# A play names the role of the node. For a further engine, it also gives the node's name.
node_name: "{{ node_role }}"

# Whether the playbooks give the node a key for secrets. Earlier releases do not know the setting, and an
# inventory may name a file of its own.
node_has_secrets_key: >-
  {{ node_role == 'engine' and halfmoon_version is not match('0[.][12][.]')
  and 'secrets_key' not in halfmoon_settings | combine(halfmoon_role_settings.engine | default({})) }}

# The names of the host for the setting `allowed_hosts`, which releases before 0.4.0 do not know. Addresses
# and names without a dot need not be named.
node_host_names: >-
  {{ ([inventory_hostname, halfmoon_public_name] + halfmoon_names) | select('match', '[\w.-]+[.][\w-]*[a-zA-Z][\w-]*$')
  | unique | list if halfmoon_version is not match('0[.][123][.]') else [] }}
