- name: Run the benchmark
  when: "'bench_clients' in group_names"
  block:
    - name: Make a directory for the run
      ansible.builtin.tempfile: {state: directory, prefix: halfmoon-bench-}
      register: bench_directory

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
          {{ ['env'] + bench_rdma + ['/usr/bin/halfmoon', 'bench'] + bench_arguments
          + (bench_cluster_arguments if bench_arguments[0] != 'transport' else [])
          + (['--other-host=' ~ bench_other_end] if bench_other_host else []) }}
        chdir: "{{ bench_directory.path }}"
      register: bench_ran
      changed_when: true
      # A benchmark in which a call has failed has a report, too.
      failed_when: false

    - name: List the files of the report
      ansible.builtin.find: {paths: "{{ bench_directory.path }}", recurse: true, excludes: token}
      register: bench_files

    - name: Fetch them
      ansible.builtin.fetch: {src: "{{ item }}", dest: "{{ bench_kept }}/", flat: true}
      loop: "{{ bench_files.files | map(attribute='path') | list }}"

    - name: Keep what the benchmark has printed
      delegate_to: localhost
      become: false
      block:
        - name: Make the directory of the run
          ansible.builtin.file: {path: "{{ bench_kept }}", state: directory, mode: u+rwx}

        - name: Write the output, and the settings of all nodes
          ansible.builtin.template: {src: output.txt.j2, dest: "{{ bench_kept }}/output.txt", mode: "0644"}

    - name: Show the figures
      ansible.builtin.debug:
        msg: "{{ bench_ran.stdout_lines | reject('match', 'report: ') | list + bench_ran.stderr_lines | select('match', 'warning') | list }}"

    - name: Check how the benchmark has ended
      ansible.builtin.fail:
        msg: "{{ ['The benchmark has failed. ' ~ bench_kept ~ ' has its output.'] + bench_ran.stderr_lines[-5:] }}"
      when: bench_ran.rc != 0
  rescue:
    - name: Remember the failure
      ansible.builtin.set_fact:
        bench_own_troubles: "{{ bench_own_troubles | default([]) + [ansible_failed_result.msg] }}"
  always:
    - name: Remove the directory
      ansible.builtin.file: {path: "{{ bench_directory.path }}", state: absent}
      when: bench_directory.path is defined

    - name: Stop the other end, unless it has ended
      ansible.builtin.command: systemctl kill halfmoon-bench  # noqa: command-instead-of-module
      changed_when: false
      failed_when: false
      delegate_to: "{{ bench_other_host | default(inventory_hostname, true) }}"
      when: bench_other_host | length > 0
