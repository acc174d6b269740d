etcd_scheme: "{{ 'https' if halfmoon_authentication | bool else 'http' }}"
etcd_certificates: /etc/halfmoon/tls/etcd

# This file exists while etcd runs with earlier settings. So a restart that was refused is made up for.
etcd_outdated_mark: /run/halfmoon-etcd-outdated

# The environment of etcdctl.
etcd_environment:
  ETCDCTL_ENDPOINTS: "{{ etcd_scheme }}://{{ halfmoon_host }}:2379"
  ETCDCTL_CACERT: "{{ etcd_certificates ~ '/ca.pem' if halfmoon_authentication | bool else '' }}"
  ETCDCTL_CERT: "{{ etcd_certificates ~ '/cert.pem' if halfmoon_authentication | bool else '' }}"
  ETCDCTL_KEY: "{{ etcd_certificates ~ '/key.pem' if halfmoon_authentication | bool else '' }}"

# Whether this member joins an etcd cluster that is already running.
etcd_joins: false

# All members, as etcd names them: name=URL.
etcd_peers: >-
  {%- set peers = [] -%}
  {%- for host in halfmoon_groups.etcd -%}
  {%- set _ = peers.append(host ~ '=' ~ etcd_scheme ~ '://' ~ hostvars[host].address | halfmoon_with_port(2380)) -%}
  {%- endfor -%}
  {{ peers }}
