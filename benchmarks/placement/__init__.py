"""Memory plans for catalogue models, and machines that come and go."""
