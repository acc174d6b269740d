# Removes a further engine. Other engines take over the calls that it does not end.
- name: "Stop the {{ node_name }}"
  ansible.builtin.systemd_service: {name: "halfmoon@{{ node_name }}", state: stopped, enabled: false}

- name: "Let the cluster forget the {{ node_name }}"
  ansible.builtin.command:
    argv: [/usr/bin/halfmoon, node, forget, "{{ halfmoon_numbers[node_name] }}", "--meta={{ halfmoon_meta }}"]
  changed_when: true

# The settings go last. As long as they are there, the next run removes the engine again.
- name: "Remove the files of the {{ node_name }}"
  ansible.builtin.file: {path: "{{ item }}", state: absent}
  loop:
    - "/var/lib/halfmoon/{{ node_name }}"
    - "{{ node_pinning_file }}"
    - "/etc/halfmoon/tls/{{ node_name }}"
    - "/etc/halfmoon/{{ node_name }}.secrets.key"
    - "/etc/halfmoon/{{ node_name }}.toml"
