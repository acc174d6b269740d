# Waits until the cluster can do without some services of this host, or stops the playbook. Every planned stop or
# restart comes after these tasks. `node_stopping` has the names of nodes, and perhaps `etcd`.
- name: "Check that the cluster can do without the {{ node_stopping | join(', ') }}"
  when: not ansible_check_mode and not upgrade_despite_absent | default(false) | bool
  vars:
    node_stopping_numbers: "{{ node_stopping | reject('eq', 'etcd') | map('extract', halfmoon_numbers) | list }}"
    node_other_etcds: "{{ halfmoon_groups.etcd | reject('eq', inventory_hostname) | list }}"
    node_etcd_files: "{{ '/etc/halfmoon/tls/etcd' if halfmoon_authentication | bool else '' }}"
  block:
    - name: Wait until enough other nodes work
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      environment: "{{ halfmoon_environment }}"
      register: node_others
      changed_when: false
      until: node_others.rc == 0 and node_others.stdout | from_json | halfmoon_needed_first(node_stopping_numbers) | length == 0
      retries: "{{ node_quorum_tries }}"
      delay: 1
      when: node_stopping_numbers | length > 0

    - name: Wait until enough other members of etcd work
      ansible.builtin.command: etcdctl endpoint health --command-timeout=2s
      environment:
        ETCDCTL_ENDPOINTS: >-
          {{ node_other_etcds | map('extract', hostvars, 'address') | map('halfmoon_with_port', 2379)
          | map('regex_replace', '^', 'https://' if node_etcd_files else 'http://') | join(',') }}
        ETCDCTL_CACERT: "{{ node_etcd_files and node_etcd_files ~ '/ca.pem' }}"
        ETCDCTL_CERT: "{{ node_etcd_files and node_etcd_files ~ '/cert.pem' }}"
        ETCDCTL_KEY: "{{ node_etcd_files and node_etcd_files ~ '/key.pem' }}"
      register: node_etcds
      changed_when: false
      failed_when: (node_etcds.stdout ~ node_etcds.stderr).count(' is healthy') <= halfmoon_groups.etcd | length // 2
      until: node_etcds is succeeded
      retries: "{{ node_quorum_tries }}"
      delay: 1
      when: "'etcd' in node_stopping and node_other_etcds | length > 0"
  rescue:
    - name: Stop here, so that the cluster goes on
      ansible.builtin.fail:
        msg: >-
          The cluster cannot do without the {{ node_stopping | join(', ') }} of {{ inventory_hostname }} now:
          {{ (node_others.stdout | from_json | halfmoon_needed_first(node_stopping_numbers) if node_others.rc | default(1) == 0 else [])
          | join(', ') or ansible_failed_result.stderr_lines | default([ansible_failed_result.msg]) | reject('match', '{') | join(' ') }}.
          Mend that, and run the playbook again. With `-e upgrade_despite_absent=true`, it goes on, and the cluster may
          stand still.
