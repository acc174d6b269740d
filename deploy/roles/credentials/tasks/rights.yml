# A token keeps its value when its rights change. One that `halfmoon token remove` has locked out stays so.
- name: List the tokens
  ansible.builtin.command:
    argv: ["{{ halfmoon_command }}", token, list, "--tokens={{ halfmoon_pki }}/tokens", --json]
  register: credentials_listed
  changed_when: false
  when: not ansible_check_mode

# Tokens that were added by hand have no file of their own here. A removal cannot be undone, so it is left to
# the operator.
- name: Refuse to keep a token that the inventory no longer has
  ansible.builtin.assert:
    quiet: true
    that: credentials_left | length == 0
    fail_msg: >-
      halfmoon_tokens lacks {{ credentials_left | join(', ') }}, but such a token is still valid. Name it there, or
      lock it out with `halfmoon token remove NAME --tokens {{ halfmoon_pki }}/tokens`, and run the playbook again.
  when: not ansible_check_mode
  vars:
    credentials_files: "{{ query('ansible.builtin.fileglob', halfmoon_pki ~ '/*.token') | map('basename') | map('splitext') | map('first') | list }}"
    credentials_left: >-
      {{ (credentials_listed.stdout | from_json).tokens | map(attribute='name') | intersect(credentials_files)
      | difference(halfmoon_tokens | list) }}

- name: Give tokens the rights that the inventory names
  ansible.builtin.replace:
    path: "{{ halfmoon_pki }}/tokens"
    regexp: '^([ \t]*{{ item.key | regex_escape }}[ \t]+)\S+'
    replace: '\g<1>{{ item.value | join(",") | lower }}'
    validate: "'{{ halfmoon_command }}' token list --tokens %s"
  loop: "{{ halfmoon_tokens | dict2items }}"
  loop_control: {label: "{{ item.key }}"}
  when: (halfmoon_pki ~ '/tokens') is exists
