argument_specs:
  run:
    short_description: A command that has the keys of the bucket
    options:
      backup_arguments: {type: list, elements: str, required: true}
