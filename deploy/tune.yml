# Keeps the processors of the nodes' hosts at full speed, and out of deep sleep. Messages arrive sooner, and the
# hosts take more power. No node restarts. `-e undo_tuning=true` brings the earlier settings back.
- name: Check the inventory
  hosts: halfmoon
  gather_facts: false
  vars: {halfmoon_only_checks: true}
  roles: [halfmoon]

- name: Tune the hosts, or undo that
  hosts: storage:sequencer:engine:&halfmoon
  become: true
  gather_facts: false
  tasks:
    - name: Tune the host
      ansible.builtin.import_role: {name: tuning}
      when: not undo_tuning | default(false) | bool

    - name: Undo the tuning
      ansible.builtin.import_role: {name: tuning, tasks_from: remove}
      when: undo_tuning | default(false) | bool
