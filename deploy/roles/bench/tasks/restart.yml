# Gives `bench_node` the settings of `bench_variant`, or else those of the inventory. All hosts pass through
# these tasks together, so only one node is down at a time.
- name: Restart one node
  when: inventory_hostname == bench_node.host
  block:
    - name: Give the node its settings
      ansible.builtin.include_role: {name: node}
      vars:
        node_name: "{{ bench_node.name }}"
        node_role: "{{ bench_node.name | halfmoon_role }}"
        node_variant: "{{ bench_variant.value | default({}) }}"
      when: bench_variant is not defined or bench_stuck | length == 0
  rescue:
    - name: Remember the failure
      ansible.builtin.set_fact:
        bench_own_stuck: ["{{ bench_node }}"]
        bench_own_troubles: "{{ bench_own_troubles | default([]) + [bench_what, ansible_failed_result.stderr | default(ansible_failed_result.msg)] }}"
      vars:
        bench_what: >-
          The {{ bench_node.name }} of {{ inventory_hostname }} has not taken
          {{ 'the variant ' ~ bench_variant.key if bench_variant is defined else 'its settings back; site.yml tries again' }}:
