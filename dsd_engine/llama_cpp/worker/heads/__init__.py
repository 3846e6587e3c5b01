"""The worker's side of a draft head: its context, its sessions and their drafts."""
