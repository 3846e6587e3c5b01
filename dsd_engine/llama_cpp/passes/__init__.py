"""The parent's side of a forward pass: its rows, images, sampling and size.

Start at `forward_pass.py`, which sends one request to the worker and distributes its reply to the frames. It also handles
late inputs. `image_passes.py` handles image rows, with deepstack and non-causal passes. `graph_keys.py` gives each shape of a
pass its own CUDA graph.
"""
