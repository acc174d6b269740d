- name: Name the run
  ansible.builtin.set_fact:
    bench_run: "{{ bench_report }}/runs/{{ now(utc=true, fmt='%Y-%m-%d-%H%M%S') }}"
  run_once: true

- name: Measure the cluster as it is
  ansible.builtin.include_tasks: measure.yml
  when: bench_variants | length == 0

- name: Measure the variants
  ansible.builtin.include_tasks: variants.yml
  when: bench_variants | length > 0

- name: Show the latest report
  ansible.builtin.import_tasks: latest.yml

- name: Fail if anything has
  ansible.builtin.fail:
    msg: "{{ bench_troubles }}"
  run_once: true
  when: bench_troubles | length > 0
