- name: Check that the variants can be measured, and taken back
  any_errors_fatal: true
  block:
    - name: Check the variants
      ansible.builtin.assert:
        that:
          - bench_variants | map('string') | reject('match', '[a-zA-Z0-9][a-zA-Z0-9_.+-]*$') | list == []
          - bench_arguments[0] != 'transport'
        fail_msg: >-
          `bench_variants` needs settings under plain names, such as {tcp: {transport: tcp}, rdma: {transport: rdma}},
          and a benchmark other than `transport`.
        quiet: true
      run_once: true

    - name: Compare the settings of the nodes with the inventory
      ansible.builtin.include_tasks: unchanged.yml
      loop: "{{ halfmoon_nodes }}"
      loop_control: {loop_var: bench_name}

- name: Measure each variant
  ansible.builtin.include_tasks: variant.yml
  loop: "{{ bench_variants | dict2items }}"
  loop_control: {loop_var: bench_variant, label: "{{ bench_variant.key }}"}

- name: Put the settings back
  ansible.builtin.include_tasks: restart.yml
  loop: "{{ (bench_stuck + bench_nodes) | unique }}"
  loop_control: {loop_var: bench_node}
