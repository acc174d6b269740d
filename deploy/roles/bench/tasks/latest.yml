# `bench_report` has a copy of the latest report, and no file of an earlier one.
- name: Replace the report on this machine
  delegate_to: localhost
  become: false
  run_once: true
  vars:
    bench_measured: >-
      {{ bench_variants | map('string') | map('regex_replace', '^', bench_run ~ '/') | map('regex_replace', '$', '/report.json')
      | select('exists') | map('dirname') | map('basename') | list }}
    bench_earlier: "{{ bench_report }}/report.json"
    bench_earlier_parts: "{{ (lookup('ansible.builtin.file', bench_earlier | realpath) | from_json).benchmarks if bench_earlier is exists else [] }}"
  block:
    - name: Remove the copy of the last report
      ansible.builtin.file: {path: "{{ bench_report }}/{{ item }}", state: absent}
      loop: >-
        {{ bench_earlier_parts | map(attribute='name') | map('regex_replace', '$', '.csv') | list
        + ['report.html', 'report.json', 'latencies.hlog', 'output.txt'] }}

    - name: Draw the variants together
      ansible.builtin.command:
        argv: "{{ [halfmoon_command, 'bench', 'compare', '--page=report.html'] + bench_measured }}"
        chdir: "{{ bench_run }}"
      # The certificates of hosts are not on this machine.
      environment: {HALFMOON_TLS_DIR: ""}
      register: bench_compared
      changed_when: true
      when: bench_measured | length > 1

    - name: Copy the new report
      ansible.builtin.copy: {src: "{{ item }}", dest: "{{ bench_report }}/", mode: preserve}
      loop: "{{ query('ansible.builtin.fileglob', bench_run | realpath ~ '/*') if bench_run is exists else [] }}"

    - name: Say where it is
      ansible.builtin.debug:
        msg: "{{ bench_compared.stdout_lines | default([]) + ['report: ' ~ bench_run ~ ('/report.html' if bench_page is exists else '')] }}"
      vars: {bench_page: "{{ bench_run }}/report.html"}
      when: bench_run is exists
