# Playbooks run these tasks for one member after the other.
- name: Check the quorums
  ansible.builtin.include_role: {name: node, tasks_from: quorums}
  vars: {node_stopping: [etcd]}

- name: Restart etcd
  ansible.builtin.systemd_service: {name: etcd, state: restarted}

- name: Note that etcd has its settings
  ansible.builtin.file: {path: "{{ etcd_outdated_mark }}", state: absent}

- name: Wait until etcd has a leader
  ansible.builtin.import_tasks: healthy.yml
