# Measures the running cluster from one of its hosts, and fetches the report. `bench_arguments` are those of
# `halfmoon bench`, such as `-e '{"bench_arguments": ["functions", "--clients=1"]}'`. With
# `bench_variants`, it measures once for each variant of the settings, and then puts the settings back.
- name: Collect the settings of RDMA, which may differ between hosts
  hosts: halfmoon
  gather_facts: false
  tasks:
    - name: Remember the settings of the host's first role
      ansible.builtin.set_fact:
        bench_rdma: "{{ halfmoon_settings | default({}) | combine(halfmoon_role_settings[bench_role] | default({})) | halfmoon_rdma_variables }}"
      vars:
        bench_role: "{{ ['storage', 'sequencer', 'engine'] | select('in', group_names) | first | default('') }}"

    - name: Find the hosts whose nodes restart for variants
      ansible.builtin.group_by: {key: bench_varied}
      changed_when: false
      when: bench_variants | default({}) | length > 0 and group_names | intersect(['storage', 'sequencer', 'engine']) | length > 0

- name: Choose the host of the clients
  hosts: "{{ bench_host | default('engine[0]') }}"
  gather_facts: false
  tasks:
    - name: Remember it
      ansible.builtin.group_by: {key: bench_clients}
      changed_when: false

- name: Try each pair of hosts, and describe the hosts
  hosts: storage:sequencer:engine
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
