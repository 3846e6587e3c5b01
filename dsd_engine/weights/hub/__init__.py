"""Access to model files on the Hugging Face hub or in a directory: names, downloads, checksums and fingerprints."""
