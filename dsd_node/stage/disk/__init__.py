"""The prefix cache on disk: the format of its entries, their directory, and their way from and to memory."""
