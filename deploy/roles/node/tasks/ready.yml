# Waits until the cluster can lose this host: its own nodes serve, and all others are up.
- name: Wait until the nodes of the host serve
  halfmoon_get:
    host: "{{ address }}"
    port: "{{ halfmoon_http_ports[item] }}"
    path: /readyz
    tls_dir: "{{ '/etc/halfmoon/tls/' ~ item if halfmoon_authentication | bool else omit }}"
  loop: "{{ halfmoon_roles | union(halfmoon_engines_installed) }}"
  register: node_ready
  until: node_ready is succeeded
  retries: "{{ halfmoon_start_s }}"
  delay: 1

- name: Wait until all nodes of the cluster are up
  ansible.builtin.command:
    argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
  environment: "{{ halfmoon_environment }}"
  register: node_listed
  changed_when: false
  until: node_listed.rc == 0 and node_listed.stdout | from_json | halfmoon_not_up | length == 0
  retries: "{{ halfmoon_start_s }}"
  delay: 1
  when: halfmoon_roles | length > 0

- name: Wait until the member of etcd has a leader
  ansible.builtin.include_role: {name: etcd, tasks_from: healthy}
  when: "'etcd' in group_names"
