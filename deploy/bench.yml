# Measures the running cluster from one of its hosts, and fetches the report. `bench_arguments` are those of
# `halfmoon bench`, such as `-e '{"bench_arguments": ["functions", "--clients=1"]}'`. With
# `bench_variants`, it measures once for each variant of the settings, and then puts the settings back.
- name: Collect the settings of RDMA, which may differ between hosts
  hosts: halfmoon
  gather_facts: false
  vars:
    bench_client: "{{ bench_host | default((halfmoon_groups.engine | select('in', ansible_play_hosts) | list + halfmoon_groups.engine) | first) }}"
    halfmoon_only_checks: true
    # A variant is one of all nodes.
    halfmoon_needed_hosts: "{{ groups.halfmoon if bench_variants else [bench_client] }}"
  roles: [halfmoon]
  tasks:
    - name: Remember the hosts of this run, and the settings of the host's first role
      ansible.builtin.set_fact:
        bench_hosts: "{{ ansible_play_hosts }}"
        bench_rdma: "{{ halfmoon_settings | combine(halfmoon_role_settings[bench_role] | default({})) | halfmoon_rdma_variables }}"
      vars:
        bench_role: "{{ ['storage', 'sequencer', 'engine'] | select('in', group_names) | first | default('') }}"

    - name: Find the hosts whose nodes restart for variants
      ansible.builtin.group_by: {key: bench_varied}
      changed_when: false
      when: bench_variants | length > 0 and group_names | intersect(['storage', 'sequencer', 'engine']) | length > 0

    - name: Choose the host of the clients
      ansible.builtin.group_by: {key: bench_clients}
      changed_when: false
      when: inventory_hostname == bench_client

- name: Try each pair of hosts, and describe the hosts
  hosts: storage:sequencer:engine:&halfmoon
  become: true
  gather_facts: false
  roles:
    - {role: halfmoon, when: bench_pairs | bool}
    - {role: pairs, when: bench_pairs | bool and not ansible_check_mode}

- name: Measure the cluster
  hosts: "{{ groups.bench_clients | default([]) + groups.bench_varied | default([]) or 'bench_clients' }}"
  become: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon, {role: bench, when: not ansible_check_mode}]
