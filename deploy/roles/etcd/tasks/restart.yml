# Playbooks run these tasks for one member after the other.
- name: Restart etcd
  ansible.builtin.systemd_service: {name: etcd, state: restarted}

- name: Wait until etcd has a leader
  ansible.builtin.import_tasks: healthy.yml
