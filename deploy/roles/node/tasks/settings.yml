- name: "Write the settings of the {{ node_name }}"
  ansible.builtin.template:
    src: node.toml.j2
    dest: "/etc/halfmoon/{{ node_name }}.toml"
    mode: "0644"
    validate: /usr/bin/halfmoon config --config %s
  register: node_settings
