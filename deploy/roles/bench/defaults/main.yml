# What has gone wrong so far, on any host. The playbook fails only at its end, when the settings are back.
bench_troubles: >-
  {{ ansible_play_hosts_all | map('extract', hostvars) | map(attribute='bench_own_troubles', default=[]) | flatten
  + ansible_play_hosts_all | difference(ansible_play_hosts) | map('regex_replace', '$', ' cannot be reached.') | list }}

# The nodes that restart for a variant, each as a host and a name.
bench_nodes: "{{ groups.bench_varied | default([]) | map('extract', hostvars, 'bench_own_nodes') | select('defined') | flatten }}"
# The node whose restart has failed, if there is one. It gets its settings back first, and no further variant is tried.
bench_stuck: "{{ ansible_play_hosts_all | map('extract', hostvars) | map(attribute='bench_own_stuck', default=[]) | flatten }}"

# `bench all` also measures the transport to another host, and `bench transport` measures nothing else.
bench_other_host: >-
  {{ halfmoon_groups.storage | select('in', bench_hosts) | reject('eq', inventory_hostname) | first | default('')
  if bench_arguments[0] in ['all', 'transport'] else '' }}
bench_other_end: "{{ hostvars[bench_other_host].address | halfmoon_with_port(bench_port) if bench_other_host else '' }}"
bench_cluster_arguments: >-
  {{ ['--cluster=' ~ halfmoon_meta, '--output=report'] + (['--token=@token'] if halfmoon_authentication | bool else []) }}

# The directory on this machine for the files of one measurement.
bench_kept: "{{ bench_run }}/{{ bench_variant.key | default('') }}"
