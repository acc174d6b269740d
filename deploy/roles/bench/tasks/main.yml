- name: Name the run
  ansible.builtin.set_fact:
    bench_run: "{{ bench_report }}/runs/{{ now(utc=true, fmt='%Y-%m-%d-%H%M%S') }}"
  run_once: true

# Earlier releases kept no runs, so this is their only copy.
- name: Keep the report of an earlier release
  ansible.builtin.copy: {src: "{{ item }}", dest: "{{ bench_report }}/runs/earlier/", mode: preserve}
  loop: >-
    {{ query('ansible.builtin.fileglob', bench_folder ~ '/report.*', bench_folder ~ '/*.csv', bench_folder ~ '/*.hlog')
    if bench_folder is exists and (bench_folder ~ '/runs') is not exists else [] }}
  vars: {bench_folder: "{{ bench_report | realpath }}"}
  delegate_to: localhost
  become: false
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
