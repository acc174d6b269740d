# Copies all data of the running cluster to a bucket or directory. Name the target like this:
# `-e backup_target=s3://BUCKET/PREFIX`. Put the environment variables for a bucket into `backup_environment`,
# in group_vars/halfmoon.yml. If the target is a directory, its path refers to the first storage host.
- name: Make a backup
  hosts: halfmoon
  become: true
  gather_facts: false
  vars:
    halfmoon_only_checks: true
    halfmoon_needed_hosts: "{{ halfmoon_groups.storage[:1] }}"
  roles: [halfmoon]
  tasks:
    - name: Copy the data of the cluster
      ansible.builtin.include_role: {name: backup, tasks_from: run}
      vars:
        backup_arguments: [backup, "{{ backup_target }}"]
      when: inventory_hostname in halfmoon_needed_hosts

    - name: Show the description of the backup
      ansible.builtin.debug: {msg: "{{ backup_ran.stdout | from_json }}"}
      when: inventory_hostname in halfmoon_needed_hosts
