- name: "Give the key of secrets to the {{ node_name }}"
  ansible.builtin.include_role: {name: secrets_key}
  when: node_has_secrets_key | bool and not ansible_check_mode

- name: "Allow pinning for the {{ node_name }}"
  when: node_is_pinned | bool
  block:
    - name: Copy the file for pinning
      ansible.builtin.copy: {src: pinning.conf, dest: "{{ node_pinning_file | dirname }}/", mode: "0644"}

    - name: Remember it  # noqa: var-naming[no-role-prefix]
      ansible.builtin.set_fact:
        halfmoon_pinning_files: "{{ halfmoon_pinning_files + [node_pinning_file] }}"

- name: Write the settings
  ansible.builtin.import_tasks: settings.yml

- name: "Forbid pinning again for the {{ node_name }}"
  ansible.builtin.file: {path: "{{ node_pinning_file }}", state: absent}
  when: not node_is_pinned | bool and node_pinning_file in halfmoon_pinning_files

# systemd creates the directory in /run when the node starts. So a newer file has changed since that start.
- name: "Look for a program or settings newer than the {{ node_name }}"
  ansible.builtin.command:
    argv:
      - find
      - /usr/bin/halfmoon
      - /usr/lib/systemd/system/halfmoon@.service
      - "/etc/halfmoon/{{ node_name }}.toml"
      - -newercm
      - "/run/halfmoon/{{ node_name }}"
  register: node_newer
  changed_when: node_newer.rc != 0 or node_newer.stdout != ''
  # A node that does not run has no such directory.
  failed_when: false
  check_mode: false

- name: Check the quorums
  ansible.builtin.include_tasks: quorums.yml
  vars: {node_stopping: ["{{ node_name }}"]}
  when: node_newer.rc == 0 and node_newer.changed

- name: "Run the {{ node_name }}"
  when: not ansible_check_mode
  block:
    - name: "Start or restart the {{ node_name }}"
      ansible.builtin.systemd_service:
        name: "halfmoon@{{ node_name }}"
        enabled: true
        daemon_reload: "{{ node_is_pinned | bool or node_pinning_file in halfmoon_pinning_files }}"
        state: "{{ 'restarted' if node_newer.changed else 'started' }}"
      timeout: "{{ halfmoon_start_s }}"

    - name: "Wait for the restarted {{ node_name }}"
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: node_listed
      changed_when: false
      until: node_listed.rc == 0 and node_listed.stdout | from_json | halfmoon_is_back(node_role, halfmoon_numbers[node_name])
      retries: "{{ halfmoon_start_s }}"
      delay: 1
  rescue:
    - name: "Read the log of the {{ node_name }}"
      ansible.builtin.command:
        argv: [journalctl, "--unit=halfmoon@{{ node_name }}", --lines=20, --no-pager, --output=cat]
      register: node_log
      changed_when: false

    - name: Stop here, so that the other nodes run as before
      ansible.builtin.fail:
        msg: "{{ ['The ' ~ node_name ~ ' of ' ~ inventory_hostname ~ ' does not come up. Its log ends with:'] + node_log.stdout_lines }}"
