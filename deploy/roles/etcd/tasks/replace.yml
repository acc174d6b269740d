# Replaces a lost member of etcd by a member on a new host. A member is lost if its host is not in the
# inventory any more. `etcd_joiners` are the hosts whose members have never started.
- name: Check whether this member has started before
  ansible.builtin.stat: {path: /var/lib/etcd/halfmoon/member}
  register: etcd_member

- name: Ask for the members
  ansible.builtin.command:
    argv: [etcdctl, member, list]
  environment: "{{ etcd_environment }}"
  register: etcd_listed
  changed_when: false
  when: etcd_member.stat.exists

- name: Remove the lost member, and announce the new one
  when: inventory_hostname == etcd_first and etcd_joiners | length > 0
  vars:
    etcd_first: "{{ halfmoon_groups.etcd | select('in', ansible_play_hosts) | difference(etcd_joiners) | first }}"
    etcd_joiners: >-
      {{ halfmoon_groups.etcd | map('extract', hostvars) | rejectattr('etcd_member.stat.exists')
      | map(attribute='inventory_hostname') }}
  environment: "{{ etcd_environment }}"
  block:
    - name: Remove the lost member
      ansible.builtin.command:
        argv: [etcdctl, member, remove, "{{ item.split(', ').0 }}"]
      changed_when: true
      # Each line has the id, state, name and addresses of a member.
      loop: "{{ etcd_listed.stdout_lines }}"
      when: item.split(', ').2 not in halfmoon_groups.etcd

    - name: Announce the new member
      ansible.builtin.command:
        argv:
          - etcdctl
          - member
          - add
          - "{{ item }}"
          - "--peer-urls={{ (etcd_peers | select('match', item ~ '=') | first).split('=', 1).1 }}"
      changed_when: true
      loop: "{{ etcd_joiners }}"

- name: Run the new member
  ansible.builtin.include_tasks: main.yml
  vars: {etcd_joins: true}
