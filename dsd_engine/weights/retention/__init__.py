"""The one owner of DSD's stored files: which of them are in use, and their deletion."""
