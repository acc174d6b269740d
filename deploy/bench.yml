# Measures the running cluster from one of its hosts, and fetches the report. `bench_arguments` are those of
# `halfmoon bench`, such as `-e '{"bench_arguments": ["functions", "--clients=1"]}'`.
- name: Collect the settings of RDMA, which may differ between hosts
  hosts: halfmoon
  gather_facts: false
  tasks:
    - name: Remember the settings of the host's first role
      ansible.builtin.set_fact:
        bench_rdma: "{{ halfmoon_settings | default({}) | combine(halfmoon_role_settings[bench_role] | default({})) | halfmoon_rdma_variables }}"
      vars:
        bench_role: "{{ ['storage', 'sequencer', 'engine'] | select('in', group_names) | first | default('') }}"

- name: Try each pair of hosts, and describe the hosts
  hosts: storage:sequencer:engine
  become: true
  gather_facts: false
  roles:
    - {role: halfmoon, when: bench_pairs | bool}
    - {role: pairs, when: bench_pairs | bool and not ansible_check_mode}

- name: Measure the cluster
  hosts: "{{ bench_host | default('engine[0]') }}"
  become: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon]
  vars:
    # `bench all` also measures the transport to another host.
    bench_other_host: "{{ groups.storage | reject('eq', inventory_hostname) | first | default('') if bench_arguments[0] == 'all' else '' }}"
    bench_other_end: "{{ hostvars[bench_other_host].address | halfmoon_with_port(bench_port) if bench_other_host else '' }}"
  tasks:
    - name: Make a directory for the run
      ansible.builtin.tempfile: {state: directory, prefix: halfmoon-bench-}
      register: bench_directory

    - name: Run the benchmark
      block:
        - name: Copy the administrator's token
          ansible.builtin.copy:
            src: "{{ halfmoon_pki }}/{{ halfmoon_admin_token }}.token"
            dest: "{{ bench_directory.path }}/token"
            mode: "0600"
          diff: false
          when: halfmoon_authentication | bool

        - name: Start the other end of the transport
          ansible.builtin.command:
            argv: "{{ bench_launcher + ['env'] + hostvars[bench_other_host].bench_rdma | default([]) + bench_server }}"
          vars:
            bench_launcher:
              - systemd-run
              - --collect
              - --unit=halfmoon-bench
              # With the certificate of the storage node, the lanes are encrypted as those of the cluster are.
              - --property=User=halfmoon-storage
              - "--setenv=HALFMOON_TLS_DIR={{ '/etc/halfmoon/tls/storage' if halfmoon_authentication | bool else '' }}"
              - --property=LimitMEMLOCK=infinity
            bench_server: [/usr/bin/halfmoon, bench, transport, "--serve={{ bench_other_end }}"]
          changed_when: true
          delegate_to: "{{ bench_other_host | default(inventory_hostname, true) }}"
          when: bench_other_host | length > 0

        - name: Measure
          ansible.builtin.command:
            argv: >-
              {{ ['env'] + bench_rdma + ['/usr/bin/halfmoon', 'bench'] + bench_arguments + ['--cluster=' ~ halfmoon_meta, '--output=report']
              + (['--token=@token'] if halfmoon_authentication | bool else [])
              + (['--other-host=' ~ bench_other_end] if bench_other_host else []) }}
            chdir: "{{ bench_directory.path }}"
          register: bench_ran
          changed_when: true

        - name: List the files of the report
          ansible.builtin.find: {paths: "{{ bench_directory.path }}/report"}
          register: bench_files

        - name: Fetch them
          ansible.builtin.fetch: {src: "{{ item }}", dest: "{{ bench_report }}/", flat: true}
          loop: "{{ bench_files.files | map(attribute='path') | list }}"

        - name: Show the figures
          ansible.builtin.debug:
            msg: "{{ bench_ran.stdout_lines[:-1] + ['report: ' ~ bench_report ~ '/report.html'] }}"
      always:
        - name: Remove the directory
          ansible.builtin.file: {path: "{{ bench_directory.path }}", state: absent}

        - name: Stop the other end, unless it has ended
          ansible.builtin.command: systemctl kill halfmoon-bench  # noqa: command-instead-of-module
          changed_when: false
          failed_when: false
          delegate_to: "{{ bench_other_host | default(inventory_hostname, true) }}"
          when: bench_other_host | length > 0
