"""The chat layer: messages, chat templates, tool calling, output parsing and saved conversations."""
