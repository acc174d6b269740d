argument_specs:
  main:
    short_description: What the playbook may change
    options:
      halfmoon_upgrade: {type: bool}
      preflight_takes_new_authority: {type: bool}
