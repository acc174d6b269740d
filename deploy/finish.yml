# The last plays of site.yml and replace-node.yml.
- name: Make backups on a schedule, if the inventory has one
  hosts: storage:&halfmoon
  become: true
  gather_facts: false
  roles: [halfmoon, backup]

- name: Write the files for commands and for Prometheus
  hosts: halfmoon
  gather_facts: false
  roles: [halfmoon, {role: access, when: not ansible_check_mode}]
