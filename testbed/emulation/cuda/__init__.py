"""llama.cpp's CUDA backend, compiled for the CPU as an RTX 3060.

Fusion, graph capture, the memory pool and the kernels are llama.cpp's. `include/` stands in for CUDA's headers, and `runtime/`
for its libraries. It shows neither speed, nor the driver, nor races within a kernel.

Start at `cards.py`, which gives a process its cards. `translation.py` turns the CUDA source into C++, and `build.py` compiles
it.
"""
