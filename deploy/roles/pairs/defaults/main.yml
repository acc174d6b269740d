# Each pair is tried once, by the host that comes first. Messages go both ways.
pairs_others: "{{ ansible_play_hosts[ansible_play_hosts.index(inventory_hostname) + 1 :] }}"

pairs_unit: "halfmoon-pairs-{{ host_id }}"

# Runs a command with the limits and the RDMA settings of the host's nodes.
pairs_launcher: >-
  {{ ['systemd-run', '--quiet', '--collect', '--property=LimitMEMLOCK=infinity', '--property=LimitNOFILE=65536']
  + bench_rdma | map('regex_replace', '^', '--setenv=') | list }}
