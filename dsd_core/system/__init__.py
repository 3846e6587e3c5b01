"""What DSD needs of the operating system: files, processes, tasks and the command line."""
