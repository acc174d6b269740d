# A play names the role of the node. For a further engine, it also gives the node's name.
node_name: "{{ node_role }}"

# Whether the playbooks give the node a key for secrets. Earlier releases do not know the setting, and an
# inventory may name a file of its own.
node_has_secrets_key: >-
  {{ node_role == 'engine' and halfmoon_version is not match('0[.][12][.]')
  and 'secrets_key' not in halfmoon_settings | combine(halfmoon_role_settings.engine | default({})) }}
