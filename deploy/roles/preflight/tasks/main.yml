# These checks find mistakes before anything changes on a host.
- name: Check the groups
  ansible.builtin.assert:
    quiet: true
    that:
      - halfmoon_groups.storage | length >= 3 or halfmoon_groups.storage | length == 1
      - halfmoon_groups.sequencer | length >= 1
      - halfmoon_groups.engine | length >= 1
      - halfmoon_groups.etcd | length in [0, 1, 3, 5, 7]
    fail_msg: >-
      The inventory has {{ halfmoon_groups.storage | length }} hosts in the group storage,
      {{ halfmoon_groups.sequencer | length }} in sequencer, {{ halfmoon_groups.engine | length }} in engine
      and {{ halfmoon_groups.etcd | length }} in etcd.
      A cluster needs 3 in storage, 2 in sequencer, 1 in engine, and 3 or 5 in etcd. For trials, 1 each will do.
  run_once: true

- name: Check that the cluster has a metadata store
  ansible.builtin.assert:
    quiet: true
    that: halfmoon_meta is not search(':///halfmoon$')
    fail_msg: "The group halfmoon has no host in the group etcd. Add some, or name an etcd that you have with halfmoon_meta."
  run_once: true

- name: Check the number of members
  ansible.builtin.assert:
    quiet: true
    that: halfmoon_groups.storage | length >= halfmoon_members | int or (halfmoon_groups.storage | length == 1 and halfmoon_members | int == 3)
    fail_msg: >-
      halfmoon_members is {{ halfmoon_members }}, and the group storage has {{ halfmoon_groups.storage | length }} hosts. It needs that many.
  run_once: true

- name: Check the host's address
  ansible.builtin.assert:
    quiet: true
    that: address in preflight_addresses
    fail_msg: >-
      {{ inventory_hostname }} does not have the address {{ address }}. It has {{ preflight_addresses | join(', ') }}.
      Correct `address` in its line of the inventory.
  vars:
    preflight_addresses: "{{ ansible_facts.all_ipv4_addresses + ansible_facts.all_ipv6_addresses }}"

- name: Check the host's system
  ansible.builtin.assert:
    quiet: true
    that:
      - ansible_facts.os_family == 'Debian'
      - ansible_facts.service_mgr == 'systemd'
      - (ansible_facts.date_time.epoch | int - preflight_now | int) | abs < 60
    fail_msg: >-
      {{ inventory_hostname }} runs {{ ansible_facts.distribution }} with {{ ansible_facts.service_mgr }}, and its
      clock is {{ ansible_facts.date_time.epoch | int - preflight_now | int }} s off. It needs Debian or Ubuntu
      with systemd, and the right time (`apt install chrony`).
  vars:
    preflight_now: "{{ lookup('ansible.builtin.pipe', 'date +%s') }}"

- name: Check the package
  ansible.builtin.assert:
    quiet: true
    that:
      - halfmoon_package is exists
      - halfmoon_package | basename is match('^halfmoon_[^_]+_[^_]+\.deb$')
      - preflight_architecture == preflight_names.get(ansible_facts.architecture, ansible_facts.architecture)
    fail_msg: >-
      halfmoon_package is {{ halfmoon_package | default('not set', true) }}, and has to name a package for
      {{ ansible_facts.architecture }}. Make one with `cargo xtask deb`.
  vars:
    preflight_names: {x86_64: amd64, aarch64: arm64}
    preflight_architecture: "{{ halfmoon_package | splitext | first | split('_') | last }}"

- name: Run the program on this machine, which makes certificates
  ansible.builtin.command:
    argv: ["{{ halfmoon_command }}", cert, --help]
  register: preflight_command
  changed_when: false
  # The next task checks the result.
  failed_when: false
  check_mode: false
  run_once: true
  delegate_to: localhost
  become: false

- name: Check the program on this machine
  ansible.builtin.assert:
    quiet: true
    that: preflight_command.rc == 0 or not halfmoon_authentication | bool
    fail_msg: >-
      This machine needs the program, too, to make certificates. Install {{ halfmoon_package | basename }} here, or name
      the program with halfmoon_command. `{{ halfmoon_command }} cert --help` says:
      {{ preflight_command.stderr | default(preflight_command.msg, true) }}
  run_once: true

- name: Check whether the nodes of the host have certificates
  ansible.builtin.command:
    argv: [grep, --no-messages, --count, ^tls_dir, "/etc/halfmoon/{{ halfmoon_roles | first | default('etcd') }}.toml"]
  register: preflight_tls
  changed_when: false
  # The file is not there yet on a new host.
  failed_when: false
  check_mode: false

- name: Refuse to change halfmoon_authentication in an existing cluster
  ansible.builtin.assert:
    quiet: true
    that: preflight_tls.stdout in ['', '1' if halfmoon_authentication | bool else '0']
    fail_msg: >-
      halfmoon_authentication is {{ halfmoon_authentication | lower }}, but the cluster was founded
      {{ 'without' if halfmoon_authentication | bool else 'with' }} authentication. Playbooks cannot change this.

- name: Check the authority
  ansible.builtin.import_tasks: authority.yml

- name: Find out what is installed
  ansible.builtin.command:
    argv: [dpkg-query, --show, "--showformat=${Package}=${Version}=${db:Status-Status} ", halfmoon, etcd-server]
  register: preflight_installed
  changed_when: false
  # The command fails for a package that the host has never had.
  failed_when: false
  check_mode: false

- name: Refuse to change the release
  ansible.builtin.assert:
    quiet: true
    that: halfmoon_upgrade | default(false) | bool or halfmoon_installed in ['', halfmoon_version]
    fail_msg: >-
      {{ inventory_hostname }} has halfmoon {{ halfmoon_installed }}, and halfmoon_package is
      {{ halfmoon_version }}. To change the release, run upgrade.yml.

- name: Check the release of etcd
  ansible.builtin.assert:
    quiet: true
    that: (preflight_etcd is version('3.4', '>=') if preflight_etcd else preflight_has_etcd)
    fail_msg: >-
      The etcd of {{ inventory_hostname }} ({{ ansible_facts.distribution }} {{ ansible_facts.distribution_version }})
      is older than 3.4. Hosts in the group etcd need Debian 12 or Ubuntu 24.04, or later. Or name an etcd that you
      have with halfmoon_meta.
  when: "'etcd' in group_names"
  vars:
    preflight_etcd: >-
      {{ preflight_installed.stdout | regex_search('etcd-server=([0-9.]+)\S*=installed', '\1') | default([''], true) | first }}
    preflight_first_releases: {Debian: 12, Ubuntu: 24}
    preflight_has_etcd: "{{ ansible_facts.distribution_major_version | int(99) >= preflight_first_releases.get(ansible_facts.distribution, 0) }}"

- name: Check the schedule of backups
  ansible.builtin.assert:
    quiet: true
    that: backup_schedule | length == 0 or backup_target is defined
    fail_msg: "backup_schedule needs a backup_target."
  run_once: true

- name: Listen on the ports of nodes for a moment
  halfmoon_ports:
    address: "{{ address }}"
    ports: "{{ preflight_ports | dict2items | selectattr('key', 'in', group_names) | map(attribute='value') | flatten }}"
    programs: [halfmoon, etcd]
  register: preflight_listener
  vars:
    preflight_ports:
      etcd: [2379, 2380]
      storage: ["{{ halfmoon_storage_port }}"]
      sequencer: ["{{ halfmoon_sequencer_port }}"]
      engine:
        - "{{ halfmoon_engine_names | map('extract', halfmoon_http_ports) | list }}"
        - "{{ halfmoon_engine_names | map('extract', halfmoon_forward_ports) | list if halfmoon_forwards | bool else [] }}"

- name: Reach these ports from every other host
  halfmoon_reach:
    hosts: "{{ ansible_play_hosts | difference([inventory_hostname]) | map('extract', hostvars, 'preflight_listener') }}"
  register: preflight_reached

- name: Free the ports
  ansible.builtin.command: "kill {{ preflight_listener.pid }}"
  changed_when: false
  # The process may have ended by itself.
  failed_when: false
  check_mode: false

- name: Check the ports
  ansible.builtin.assert:
    quiet: true
    that: (preflight_listener.busy + preflight_reached.missing) | length == 0
    fail_msg: >-
      {{ preflight_listener.busy | map('regex_replace', '^', 'Port ') | join('. ') }}
      {{ 'It cannot reach ' ~ preflight_reached.missing | join(', ') ~ ': open the ports between the hosts.'
      if preflight_reached.missing else '' }}
