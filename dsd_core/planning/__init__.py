"""Planning for pipeline parallelism: placing layers on peers, and routing sessions through them."""
