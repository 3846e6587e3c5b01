"""A GGUF model's multimodal projector (`mmproj`), which llama.cpp's mtmd library runs in a worker process of the client.

Start at `projector.py`, the handle to that worker (`../worker/mtmd.py`). `source.py` finds a model's projector, and
`gpu_place.py` borrows GPU memory while no KV cache needs that. `dsd_client/processing/images/` uses it for image encoding.
"""
