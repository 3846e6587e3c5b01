"""The choice of the model and the layers that a node serves, and its moves to other layers."""
