- name: "Restart the nodes for the variant {{ bench_variant.key }}"
  ansible.builtin.include_tasks: restart.yml
  loop: "{{ bench_nodes }}"
  loop_control: {loop_var: bench_node}
  when: bench_stuck | length == 0

- name: "Measure the variant {{ bench_variant.key }}"
  ansible.builtin.include_tasks: measure.yml
  when: bench_stuck | length == 0 and ansible_play_hosts == ansible_play_hosts_all
