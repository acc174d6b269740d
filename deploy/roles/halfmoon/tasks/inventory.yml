# Checks the inventory, and the variables of `-e`. No host is asked.
- name: Check the variables of each host
  ansible.builtin.set_fact:
    halfmoon_mistakes: "{{ halfmoon_values | halfmoon_mistakes(halfmoon_given, halfmoon_options) }}"
    halfmoon_shared: "{{ halfmoon_values | dict2items | selectattr('key', 'in', halfmoon_of_cluster) | items2dict }}"
  vars:
    halfmoon_options: "{{ (lookup('ansible.builtin.file', role_path ~ '/meta/argument_specs.yml') | from_yaml).argument_specs.inventory.options }}"
    halfmoon_given: "{{ hostvars[inventory_hostname] | list }}"
    halfmoon_set: "{{ halfmoon_given | select('in', halfmoon_options) | list }}"
    # A value that needs facts is not there in a play that has gathered none. Nor can that play use it.
    halfmoon_values: >-
      {%- set values = {} -%}
      {%- for name in halfmoon_set -%}
      {%- set value = query('ansible.builtin.vars', name, default='(later)') | first -%}
      {%- set _ = values.update({name: value} if value | to_json | default('"(later)"') != '"(later)"' else {}) -%}
      {%- endfor -%}
      {{ values }}

- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that: halfmoon_all_mistakes | length == 0
    fail_msg: "{{ halfmoon_all_mistakes }}"
  run_once: true
  vars:
    halfmoon_all_mistakes: >-
      {%- set found = [] -%}
      {%- set lines = {} -%}
      {%- set shared = {} -%}
      {%- for host in ansible_play_hosts -%}
      {%- set _ = found.extend(hostvars[host].halfmoon_mistakes | map('regex_replace', '^', host ~ ': ')) -%}
      {%- set _ = shared.update({host: hostvars[host].halfmoon_shared}) -%}
      {%- endfor -%}
      {%- for host in groups.halfmoon -%}
      {%- set _ = lines.update({host: {'address': hostvars[host].address | default(none), 'host_id': hostvars[host].host_id | default(none)} }) -%}
      {%- endfor -%}
      {%- for group in halfmoon_groups -%}
      {%- for host in groups[group] | default([]) if host not in groups.halfmoon and 'host_id' in hostvars[host] | list -%}
      {%- set _ = found.append(host ~ ' has a host_id, and is in the group ' ~ group ~ ', but not in the group halfmoon.') -%}
      {%- endfor -%}
      {%- endfor -%}
      {%- for name in ['removed_host', 'bench_host'] if name in hostvars[inventory_hostname] | list -%}
      {%- set host = hostvars[inventory_hostname][name] -%}
      {%- set _ = host in groups.halfmoon or found.append(name ~ ' is `' ~ host ~ '`, and has to be a host of the group halfmoon.') -%}
      {%- endfor -%}
      {{ found + lines | halfmoon_conflicts(['host_id', 'address'], []) + shared | halfmoon_conflicts([], halfmoon_of_cluster) }}
