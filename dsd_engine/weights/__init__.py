"""Gets a model's weights, cuts them into spans, and stores them.

Start at `gguf/`, which parses, cuts and converts the files. `hub/` downloads from Hugging Face, and `sharing/` from peers.
`disk/` accounts for what is stored, and only `retention/` deletes it. `toy_model/` ships with DSD.
`lora/` merges a LoRA adapter into its base.
"""
