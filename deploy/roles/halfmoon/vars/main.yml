# What follows from the variables of defaults/main.yml. An inventory cannot set these.

# The hosts of each group. Hosts outside of the group halfmoon are not ours, whatever their other groups.
halfmoon_groups:
  etcd: "{{ groups.etcd | default([]) | select('in', groups.halfmoon) | list }}"
  storage: "{{ groups.storage | default([]) | select('in', groups.halfmoon) | list }}"
  sequencer: "{{ groups.sequencer | default([]) | select('in', groups.halfmoon) | list }}"
  engine: "{{ groups.engine | default([]) | select('in', groups.halfmoon) | list }}"

# The variables that are the same for all hosts.
halfmoon_of_cluster: [halfmoon_authentication, halfmoon_cluster, halfmoon_members, halfmoon_meta, halfmoon_pki, halfmoon_tokens]

# The files of the inventory that name the hosts.
halfmoon_inventory_files: "{{ groups.halfmoon | map('extract', hostvars, 'inventory_file') | unique | sort }}"

# Whether any host of this run had settings or data of a cluster before it.
halfmoon_is_installed: "{{ groups.halfmoon | map('extract', hostvars, 'halfmoon_has_cluster') | select('defined') | map('bool') is any }}"

# The roles of a host's nodes. A host may also have only a member of the metadata store.
halfmoon_roles: "{{ ['storage', 'sequencer', 'engine'] | intersect(group_names) }}"

# The names of a host's nodes. A node is named after its role. Further engines are `engine2`, `engine3` and so
# on. The tasks of this role find out `halfmoon_engines_here`.
halfmoon_nodes: "{{ halfmoon_roles | reject('eq', 'engine') | list + halfmoon_engine_names }}"
halfmoon_engine_names: "{{ halfmoon_engines_here | default(1 if 'engine' in group_names else 0) | halfmoon_engine_names }}"

# The names under which a host has certificates.
halfmoon_holders: "{{ halfmoon_nodes + ['etcd'] | intersect(group_names) }}"

# The environment of `halfmoon` commands on a host. It names the certificate with which they connect to the
# cluster.
halfmoon_environment: >-
  {{ {'HALFMOON_TLS_DIR': '/etc/halfmoon/tls/' ~ (halfmoon_roles | first | default('etcd'))}
  if halfmoon_authentication | bool else {} }}

# The storage nodes with which a new cluster begins.
halfmoon_founders: "{{ halfmoon_groups.storage[: halfmoon_members | int] }}"

# The number of each node of a host.
halfmoon_numbers: "{{ host_id | halfmoon_numbers }}"

# The host's address as it is written before a port: an IPv6 address gets brackets.
halfmoon_host: "{{ address | regex_replace('^(.*:.*)$', '[\\1]') }}"

# The name or address by which the machine that runs Ansible knows the host.
halfmoon_public_name: "{{ hostvars[inventory_hostname].ansible_host | default(inventory_hostname) }}"

# What follows from `halfmoon_http_everywhere`, and the address at which nodes listen for HTTP. The tasks of this
# role find out which of the host's addresses its public name has.
halfmoon_listens_everywhere: >-
  {{ halfmoon_http_everywhere | bool if halfmoon_http_everywhere != 'auto'
  else halfmoon_authentication | bool and halfmoon_public_addresses | length > 0 and address not in halfmoon_public_addresses }}
halfmoon_http_host: >-
  {{ halfmoon_host if not halfmoon_listens_everywhere | bool else '[::]' if ':' in address ~ halfmoon_public_addresses | join else '0.0.0.0' }}

# The port at which each node answers HTTP.
halfmoon_http_ports: >-
  {{ {'storage': halfmoon_storage_metrics_port, 'sequencer': halfmoon_sequencer_metrics_port}
  | combine(halfmoon_engine_port | halfmoon_engine_ports) }}

# Whether the playbooks let the engines of a host pass the log on. An inventory may have the setting itself. A host
# that is not in this run counts as one engine.
halfmoon_forwards: >-
  {{ halfmoon_forward | bool if halfmoon_forward != 'auto'
  else 'forward' not in halfmoon_engine_settings
  and (halfmoon_has_forwarded if halfmoon_engines_installed
  else halfmoon_groups.engine | map('extract', hostvars) | map(attribute='halfmoon_engines_here', default=1) | map('int') | sum > 4) }}

# The port at which each engine passes the log on.
halfmoon_forward_ports: "{{ halfmoon_forward_port | halfmoon_engine_ports }}"

# The transport of nodes whose settings name none.
halfmoon_usual_transport: "{{ {'transport': 'rdma'} if halfmoon_rdma | bool else {} }}"

# The settings that the inventory has for engines.
halfmoon_engine_settings: "{{ halfmoon_settings | combine(halfmoon_role_settings.engine | default({})) }}"

# Whether the playbooks give engines a key for secrets. An inventory may name a file of its own.
halfmoon_keeps_secrets_key: "{{ 'secrets_key' not in halfmoon_engine_settings }}"

# The name of a token that has all rights.
halfmoon_admin_token: "{{ halfmoon_tokens | dict2items | selectattr('value', 'contains', 'admin') | map(attribute='key') | first | default('') }}"

# The version of the package, and the version that a host had before this run.
halfmoon_version: "{{ (halfmoon_package | basename).split('_')[1] | default('') }}"
halfmoon_installed: >-
  {{ preflight_installed.stdout | regex_search('halfmoon=(\S+)=installed', '\1') | default([''], true) | first }}
