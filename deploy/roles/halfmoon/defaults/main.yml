# Variables of all plays. Set yours in the inventory, in group_vars/halfmoon.yml.

# The package to install: a file on the machine that runs Ansible. `cargo xtask deb` makes it.
halfmoon_package: "{{ lookup('ansible.builtin.fileglob', playbook_dir ~ '/../target/deb/halfmoon_*.deb') }}"

# Whether nodes need certificates and clients need tokens. Without them, any machine that reaches the ports of
# nodes can read and change everything, and run programs on the engines' hosts. Playbooks cannot change this
# later.
halfmoon_authentication: true

# Whether engines pass the log on to each other, which relieves the sequencer if there are more than 4. They
# then have to reach each other at `halfmoon_forward_port`, and at the next port for each further engine.
# With `auto`, those of a new host do if the cluster has more than 4, and a host that has engines stays as it is.
halfmoon_forward: auto

# Whether nodes answer HTTP at all addresses of their host, and not only at `address`. With `auto`, they do if
# Ansible reaches the host at another of its addresses, and clients need tokens.
halfmoon_http_everywhere: auto

# Whether clients that read the written `halfmoon.toml` spread their calls over all engines. Two of them then see
# each other's writes some milliseconds late: see docs/operating/http.md.
halfmoon_spread: false

# The name of the cluster in certificates.
halfmoon_cluster: halfmoon

# Where the machine that runs Ansible keeps the authority, all certificates and tokens. Whoever has this
# directory can do everything with the cluster, and without it you cannot add hosts. So keep a copy in a safe
# place.
halfmoon_pki: "{{ inventory_dir }}.pki"

# The `halfmoon` program on the machine that runs Ansible. It makes certificates and tokens.
halfmoon_command: halfmoon

# The tokens that clients need, with their rights: invoke, resolve, cancel, deploy, publish, metrics, admin.
halfmoon_tokens:
  admin: [admin]
  deployer: [deploy, invoke]
  caller: [invoke]
  prometheus: [metrics]

# The names by which callers reach engines. They go into the engines' certificates, besides the host's name,
# its address and its `ansible_host`.
halfmoon_names: []

# How many hosts of the group storage hold the data. The others are spares. Five survive the loss of two, and
# three that of one. site.yml adds members until there are this many. remove-host.yml removes those beyond.
halfmoon_members: 3

# How many engines each host of the group engine has: 1 to 8. With `auto`, a new host gets one for every four
# processors, and a host that has engines keeps their number. Each further engine takes the next port.
halfmoon_engines: auto

# Settings of all nodes, and of the nodes of one role. `halfmoon config` names them.
halfmoon_settings: {}
halfmoon_role_settings: {}

# The packages with the interpreters that hosts of engines get, for functions in Python: such as [python3].
halfmoon_runtimes: []

# Whether to install the libraries for RDMA.
halfmoon_rdma: false

# Checks of `halfmoon doctor` whose problems are accepted, such as [flush].
halfmoon_accepted_problems: []

# When backups are made, as a time of systemd, such as `daily` or `*-*-* 03,15:00`. Empty: never. They go to
# `backup_target`, and the newest `backup_keep` of them are kept.
backup_schedule: ""
backup_keep: 7

# For a trial with restore.yml: unfinished calls and schedules wait for `halfmoon wake on`, and no backups are
# scheduled.
restore_paused: false
# Whether restore.yml goes on without the old key of secrets. All secrets then have to be set again.
restore_without_secrets_key: false

# Whether recover.yml may go on from a single member, and whether unfinished calls then wait for
# `halfmoon wake on`.
recover_accept_loss: false
recover_paused: false

# The arguments of `halfmoon bench` in bench.yml, and where on this machine its report goes.
bench_arguments: [all, --quick]
bench_report: "{{ lookup('ansible.builtin.env', 'PWD') }}/halfmoon-report"
# Settings for all nodes, by the name of their variant. bench.yml measures each.
bench_variants: {}
# Whether bench.yml first tries the network between each two hosts.
bench_pairs: true
# The port at which a host waits, while another one measures the transport to it.
bench_port: 7102

halfmoon_sequencer_port: 7100
halfmoon_storage_port: 7101
halfmoon_engine_port: 8080
halfmoon_sequencer_metrics_port: 7110
halfmoon_storage_metrics_port: 7111
halfmoon_forward_port: 7120

# Where the cluster's metadata is. If you have an etcd already, name it here, and leave the group etcd empty.
halfmoon_meta: >-
  {{ 'etcds' if halfmoon_authentication | bool else 'etcd' }}://{{ groups.etcd | map('extract', hostvars, 'address') | map('regex_replace', '^(.*:.*)$', '[\1]')
  | map('regex_replace', '$', ':2379') | join(',') }}/halfmoon

# How long a node may take to start, in seconds. An engine first reads the log.
halfmoon_start_s: 600

# How long a package manager that is busy is waited for, in seconds. New machines often install updates first.
halfmoon_apt_wait_s: 600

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
halfmoon_founders: "{{ groups.storage[:halfmoon_members | int] }}"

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

# Whether the playbooks let the engines of a host pass the log on. Releases before 0.3.0 cannot, and an inventory
# may have the setting itself. A host that is not in this run counts as one engine.
halfmoon_forwards: >-
  {{ halfmoon_forward | bool if halfmoon_forward != 'auto'
  else halfmoon_version is not match('0[.][12][.]') and 'forward' not in halfmoon_engine_settings
  and (halfmoon_has_forwarded if halfmoon_engines_installed
  else groups.engine | map('extract', hostvars) | map(attribute='halfmoon_engines_here', default=1) | map('int') | sum > 4) }}

# The port at which each engine passes the log on.
halfmoon_forward_ports: "{{ halfmoon_forward_port | halfmoon_engine_ports }}"

# The settings that the inventory has for engines.
halfmoon_engine_settings: "{{ halfmoon_settings | combine(halfmoon_role_settings.engine | default({})) }}"

# Whether the playbooks give engines a key for secrets. Earlier releases do not know the setting, and an
# inventory may name a file of its own.
halfmoon_keeps_secrets_key: "{{ halfmoon_version is not match('0[.][12][.]') and 'secrets_key' not in halfmoon_engine_settings }}"

# The name of a token that has all rights.
halfmoon_admin_token: "{{ halfmoon_tokens | dict2items | selectattr('value', 'contains', 'admin') | map(attribute='key') | first | default('') }}"

# The version of the package, and the version that a host had before this run.
halfmoon_version: "{{ (halfmoon_package | basename).split('_')[1] | default('') }}"
halfmoon_installed: >-
  {{ preflight_installed.stdout | regex_search('halfmoon=(\S+)=installed', '\1') | default([''], true) | first }}
