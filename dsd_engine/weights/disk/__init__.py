"""What DSD stores in `HF_HOME/dsd`: its size for each model, its removal, and the limits of its caches."""
