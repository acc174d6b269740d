# Variables of all plays. Set yours in the inventory, in group_vars/halfmoon.yml. meta/argument_specs.yml has
# their types. Playbooks refuse other values, and other names that begin with `halfmoon`.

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
# place. It is FOLDER.pki beside the inventory's folder, or FOLDER.FILE.pki for a file that shares its folder.
halfmoon_pki: "{{ halfmoon_pki_beside }}"

# The `halfmoon` program on the machine that runs Ansible. It makes certificates and tokens.
halfmoon_command: halfmoon

# The tokens of clients, with their rights: read, invoke, resolve, cancel, deploy, publish, metrics, admin.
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

# Whether nodes use RDMA where they can, and TCP elsewhere. RDMA is not encrypted. This installs its libraries,
# and makes `rdma` the default of the setting `transport`.
halfmoon_rdma: false

# Checks of `halfmoon doctor` whose problems are accepted, such as [flush].
halfmoon_accepted_problems: []

# When backups are made, as a time of systemd, such as `daily` or `*-*-* 03,15:00`. Empty: never. They go to
# `backup_target`, and the newest `backup_keep` of them are kept.
backup_schedule: ""
backup_keep: 7

# For a trial with restore.yml: no backups are scheduled, and the cluster waits for `halfmoon wake on` even if
# the backup has no unfinished calls or schedules.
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
  {{ 'etcds' if halfmoon_authentication | bool else 'etcd' }}://{{ halfmoon_groups.etcd | map('extract', hostvars, 'address')
  | map('halfmoon_with_port', 2379) | join(',') }}/halfmoon

# How long a node may take to start, in seconds. An engine first reads the log.
halfmoon_start_s: 600

# How long a package manager that is busy is waited for, in seconds. New machines often install updates first.
halfmoon_apt_wait_s: 600
