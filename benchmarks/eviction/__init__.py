"""A replay of agents, chats and batch jobs through a prefix cache, under several eviction policies."""
