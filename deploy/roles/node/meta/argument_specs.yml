argument_specs:
  main: &node
    short_description: A node of the host
    options:
      node_role: {type: str, required: true, choices: [storage, sequencer, engine]}
      node_name: {type: str}
      node_variant: {type: dict}
  settings: *node
  remove:
    short_description: A further engine that goes
    options:
      node_name: {type: str, required: true}
  quorums:
    short_description: The services of the host that are to stop
    options:
      node_stopping: {type: list, elements: str, required: true}
