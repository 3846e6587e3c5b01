"""What is known before a span loads: the devices, their speed and memory, and what the model needs of them."""
