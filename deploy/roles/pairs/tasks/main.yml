# A pair that fails does not stop the playbook: the report is there to say why.
- name: Try the pairs
  block:
    # The program serves one host, and ends. It takes anybody's connection, so it has no rights.
    - name: Wait for the other hosts  # noqa: command-instead-of-module
      ansible.builtin.shell: |
        systemctl stop {{ pairs_unit }}
        {{ (pairs_launcher + pairs_server) | map('quote') | join(' ') }}
      changed_when: true
      vars:
        pairs_server:
          - "--unit={{ pairs_unit }}"
          - --property=User=nobody
          - --property=Restart=always
          - --property=StartLimitIntervalSec=0
          # If the playbook is interrupted, the service ends after an hour without a connection.
          - --property=RestartPreventExitStatus=124
          - timeout
          - 1h
          - /usr/bin/halfmoon
          - bench
          - transport
          - "--serve={{ address | halfmoon_with_port(bench_port) }}"

    - name: Send short messages and full packets to each other host, and check what comes back
      ansible.builtin.command:
        argv: "{{ pairs_launcher + ['--pipe', '--wait', '--property=User=nobody', '--property=RuntimeMaxSec=180'] + pairs_client }}"
      loop: "{{ pairs_others }}"
      # Pairs would disturb each other.
      throttle: 1
      register: pairs_tried
      changed_when: false
      failed_when: false
      vars:
        pairs_client:
          - /usr/bin/halfmoon
          - bench
          - transport
          - --transport=rdma
          - --rounds=1
          - --pings=100
          - --size=64,65536
          - "--other-host={{ hostvars[item].address | halfmoon_with_port(hostvars[item].bench_port | default(bench_port)) }}"
  always:
    - name: Stop waiting, and describe the host
      ansible.builtin.command:
        argv: [sh, -c, "{{ lookup('ansible.builtin.template', 'describe.sh.j2') }}"]
      register: pairs_described
      changed_when: true

- name: Report on the hosts
  delegate_to: localhost
  become: false
  run_once: true
  block:
    - name: Make the directory of the report
      ansible.builtin.file: {path: "{{ bench_report }}", state: directory, mode: u+rwx}

    - name: Write the report on the hosts
      ansible.builtin.template: {src: hosts.txt.j2, dest: "{{ bench_report }}/hosts.txt", mode: "0644"}

    - name: Show the result of each pair
      ansible.builtin.debug:
        msg: "{{ lookup('ansible.builtin.template', 'summary.j2').splitlines() + ['report: ' ~ bench_report ~ '/hosts.txt'] }}"
