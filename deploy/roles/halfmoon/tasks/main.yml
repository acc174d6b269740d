# Every play has this role, and the first one runs these tasks.
- name: Find out how many engines the host has, and is to have
  when: halfmoon_engines_here is not defined
  block:
    - name: Count the host's processors, and list its addresses and the settings of its nodes
      ansible.builtin.shell: |
        nproc
        echo "addresses $(hostname --all-ip-addresses)"
        ls /etc/halfmoon
        ls /etc/systemd/system/halfmoon@*.service.d/pinning.conf
        grep --only-matching '^forward =' /etc/halfmoon/engine.toml || true
      register: halfmoon_found
      changed_when: false
      check_mode: false

    - name: Remember the engines of the host
      ansible.builtin.set_fact:
        halfmoon_engines_installed: "{{ halfmoon_files }}"
        halfmoon_public_addresses: "{{ halfmoon_public_name | halfmoon_addresses_of | intersect(halfmoon_found.stdout_lines[1].split()) }}"
        halfmoon_has_forwarded: "{{ 'forward =' in halfmoon_found.stdout_lines }}"
        halfmoon_pinning_files: "{{ halfmoon_found.stdout_lines | select('search', '/pinning[.]conf$') | list }}"
        halfmoon_engines_here: >-
          {{ halfmoon_engines | halfmoon_engine_count(halfmoon_files | length, halfmoon_found.stdout_lines[0])
          if 'engine' in group_names else 0 }}
      vars:
        halfmoon_files: "{{ halfmoon_found.stdout_lines | select('match', 'engine[2-8]?[.]toml$') | map('splitext') | map('first') | list }}"
