"""The public Python API, which adds history, tools, retries and batches to the requests of `dsd_client/client.py`."""
