"""Gets a model's weights, cuts them into spans, and stores them."""
