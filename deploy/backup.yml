# Copies all data of the running cluster to a bucket or directory. Name the target like this:
# `-e backup_target=s3://BUCKET/PREFIX`. Put the environment variables for a bucket into `backup_environment`,
# in group_vars/halfmoon.yml. If the target is a directory, its path refers to the first storage host.
- name: Make a backup
  hosts: storage[0]
  become: true
  environment: "{{ halfmoon_environment | combine(backup_environment | default({})) }}"
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Copy the data of the cluster
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, backup, "{{ backup_target }}", --json, "--meta={{ halfmoon_meta }}"]
      register: backup_made
      changed_when: true

    - name: Show the description of the backup
      ansible.builtin.debug: {msg: "{{ backup_made.stdout | from_json }}"}
