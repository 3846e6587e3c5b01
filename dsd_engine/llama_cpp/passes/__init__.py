"""The parent's side of a forward pass: its rows, images, sampling and size."""
