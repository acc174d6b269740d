argument_specs:
  delete:
    short_description: The directory that `delete_data` empties
    options:
      program_deleted: {type: path, required: true}
