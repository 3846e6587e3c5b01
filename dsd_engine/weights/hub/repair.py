"""The remedy for a model's damaged or inconsistent files, which depends on where they came from."""

import os

DOWNLOAD_AGAIN, SAVE_AGAIN = "download it again", "save or copy it again"
CHECKPOINT_SUFFIXES = (".safetensors", ".json")


def how_to_repair(place: object) -> str:
    """Return the remedy for a hub id, a directory or a file. A checkpoint outside the hub's cache may be the user's own."""
    from huggingface_hub import constants  # A worker reads GGUF files, and should start without it.

    name = str(place)
    is_checkpoint = os.path.isdir(name) or (name.endswith(CHECKPOINT_SUFFIXES) and os.path.isdir(os.path.dirname(name)))
    if is_checkpoint and not os.path.abspath(name).startswith(os.path.abspath(constants.HF_HUB_CACHE)):
        return SAVE_AGAIN
    return DOWNLOAD_AGAIN
