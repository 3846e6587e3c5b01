"""Layer placement: which node serves which span, and when a node moves."""
