argument_specs:
  main:
    short_description: The engine that gets the key
    options:
      node_name: {type: str, required: true}
