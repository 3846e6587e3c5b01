"""The code that runs only in a worker process, which holds llama.cpp. Nothing outside this folder imports it.

`../ipc/process.py` starts the process and sends it requests. What both sides need lies in `../ipc/` or `../native/`.
"""
