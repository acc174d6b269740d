# Takes a running host out of the cluster. Name it with `-e removed_host=NAME`, while it is still in the
# inventory. Afterwards, delete it from the inventory, and run site.yml. For a host that is gone, or that has
# a member of etcd, see replace-node.yml.
#
# If the host holds data, a spare takes its place. If the cluster has more than `halfmoon_members` members, it
# goes on with one fewer instead.
- name: Check the inventory
  hosts: halfmoon
  gather_facts: false
  vars:
    halfmoon_only_checks: true
    halfmoon_needed_hosts: "{{ [removed_host] if removed_host is defined else [] }}"
  roles: [halfmoon]

- name: Let the cluster do without the host
  hosts: "{{ removed_host | default('halfmoon') }}"
  become: true
  any_errors_fatal: true
  environment: "{{ halfmoon_environment }}"
  gather_facts: false
  roles: [halfmoon]
  tasks:
    - name: Check that this machine can revoke the host's certificates
      ansible.builtin.import_role: {name: preflight, tasks_from: authority}

    - name: Ask the cluster for its nodes
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: remove_listed
      changed_when: false
      check_mode: false

    - name: Remember the host's nodes, whether one is a member, and which spares there are
      ansible.builtin.set_fact:
        remove_nodes: "{{ halfmoon_roles | union(halfmoon_engines_installed) }}"
        remove_is_member: "{{ host_id | int in (remove_listed.stdout | from_json).members }}"
        remove_shrinks: "{{ (remove_listed.stdout | from_json).members | length > halfmoon_members | int }}"
        remove_spares: "{{ (remove_listed.stdout | from_json).nodes | selectattr('state', 'eq', 'spare') | map(attribute='node') | list }}"

    - name: Check that the cluster can do without the host
      ansible.builtin.assert: {quiet: true, that: not item.holds, fail_msg: "{{ item.why }}"}
      loop:
        - holds: "{{ removed_host | default('') != inventory_hostname }}"
          why: "Name one host with -e removed_host=NAME."
        - holds: "{{ 'etcd' in group_names }}"
          why: "{{ inventory_hostname }} has a member of etcd. Replace the host, with replace-node.yml."
        - holds: "{{ halfmoon_groups.sequencer == [inventory_hostname] or halfmoon_groups.engine == [inventory_hostname] }}"
          why: "{{ inventory_hostname }} has the only sequencer or the only engine. Add another one first."
        - holds: "{{ remove_is_member and not remove_shrinks and remove_spares | length == 0 }}"
          why: >-
            {{ inventory_hostname }} holds data, and there is no spare. Add a host to the group storage first, or
            lower halfmoon_members.
      loop_control: {label: ""}

    - name: Let a spare take the data
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, replace, "{{ host_id }}", "{{ remove_spares | first }}", "--meta={{ halfmoon_meta }}"]
      changed_when: true
      when: remove_is_member and not remove_shrinks

    - name: Go on with one member fewer
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, remove, "{{ host_id }}", "--meta={{ halfmoon_meta }}"]
      changed_when: true
      when: remove_is_member and remove_shrinks

    - name: Wait until no recovery needs the host's data
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, list, --json, "--meta={{ halfmoon_meta }}"]
      register: remove_listed
      changed_when: false
      check_mode: false
      until: >-
        remove_listed.rc == 0 and (remove_listed.stdout | from_json).nodes | selectattr('node', 'eq', host_id | int)
        | selectattr('state', 'eq', 'leaving') | list | length == 0
      retries: "{{ halfmoon_start_s }}"
      delay: 1

    - name: Check the quorums
      ansible.builtin.include_role: {name: node, tasks_from: quorums}
      vars: {node_stopping: "{{ remove_nodes }}"}

    # An engine stops first, because it needs the others to end its calls.
    - name: Stop the nodes
      ansible.builtin.systemd_service: {name: "halfmoon@{{ item }}", state: stopped, enabled: false}
      loop: "{{ halfmoon_engines_installed + ['sequencer', 'storage'] | select('in', group_names) | list }}"

    - name: Let the cluster forget them
      ansible.builtin.command:
        argv: [/usr/bin/halfmoon, node, forget, "{{ halfmoon_numbers[item] }}", "--meta={{ halfmoon_meta }}"]
      loop: "{{ remove_nodes }}"
      changed_when: true

    - name: Revoke their certificates
      ansible.builtin.command:
        argv: ["{{ halfmoon_command }}", cert, revoke, "{{ halfmoon_pki }}", "{{ item | halfmoon_holder(host_id) }}"]
      loop: "{{ remove_nodes if halfmoon_authentication | bool else [] }}"
      changed_when: true
      delegate_to: localhost
      become: false

    - name: Remove the program
      ansible.builtin.import_role: {name: program, tasks_from: remove}

    - name: Say what is left to do
      ansible.builtin.debug:
        msg: "Delete {{ removed_host }} from the inventory, and run site.yml. That locks out the host's certificates."
