"""Emulated links, stages that sleep instead of computing, and swarms simulated in virtual time.

Start at `virtual_time.py`, which runs the real session and policy against modelled stages. The modules whose names end in
"world" add kinds of hardware to it. `sleeping_node.py` and `linked_swarm.py` use real sockets instead, and `internet.py` joins
network namespaces through home uplinks.

There are three stand-ins for a GPU. `device_time.py` gives real CPU passes a GPU's duration, `virtual_gpu/` has a GPU's memory
but computes nothing, and `cuda/` runs CUDA's kernels on the CPU.
"""
