"""Access to model files on the Hugging Face hub or in a directory: names, downloads, checksums and fingerprints.

Start at `repository.py`, the interface to a model's files. `remote_file.py` reads ranges over HTTP, so that a node downloads
only its own layers. `catalogue.py` has the short names, and `local_models.py` finds the files of LM Studio and Ollama.
`weights_id.py` identifies the exact weights, by which KV caches are keyed.
"""
